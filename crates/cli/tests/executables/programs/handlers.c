/* Signals that reach threads on other stations. They are rare enough not to gather the threads. */
#include "steps.h"

#include <errno.h>
#include <fenv.h>
#include <pthread.h>
#include <signal.h>

static char alternate[1 << 16];
static _Atomic int handled;

static void on_signal(int signal, siginfo_t *info, void *context) {
    char local;
    CHECK(info->si_signo == signal && fegetround() == FE_TONEAREST);
    CHECK(signal <= SIGTSTP);
    CHECK((signal == SIGUSR2) == (&local >= alternate && &local < (&alternate)[1]));
    handled++;
}

static void *receive(void *unused) {
    CHECK(sigaltstack(&(stack_t){alternate, 0, sizeof alternate}, NULL) == 0);
    fesetround(FE_UPWARD);
    handled++;
    while (handled < 2) {}
    CHECK(fegetround() == FE_UPWARD);
    struct timespec remaining;
    CHECK(nanosleep(&(struct timespec){1000}, &remaining) == -1 && errno == EINTR);
    CHECK(handled == 3 && remaining.tv_sec > 100);
    while (handled < 4) usleep(1000);
    return unused;
}

int main(void) {
    struct sigaction action = {.sa_sigaction = on_signal, .sa_flags = SA_SIGINFO};
    CHECK(sigaction(SIGUSR1, &action, NULL) == 0);
    CHECK(sigaction(SIGTSTP, &action, NULL) == 0 && sigaction(SIGCONT, &action, NULL) == 0);
    action.sa_flags |= SA_ONSTACK;
    CHECK(sigaction(SIGUSR2, &action, NULL) == 0);
    pthread_t other;
    CHECK(pthread_create(&other, NULL, receive, NULL) == 0);
    while (handled < 1) usleep(1000);
    int signals[] = {SIGUSR2, SIGWINCH, SIGUSR1};
    for (int i = 0; i < 3; i++) CHECK(usleep(500000) == 0 && pthread_kill(other, signals[i]) == 0);
    while (handled < 3) usleep(1000);
    CHECK(usleep(500000) == 0 && raise(SIGTSTP) == 0 && handled == 4);
    CHECK(usleep(500000) == 0 && raise(SIGCONT) == 0 && handled == 5);
    pthread_join(other, NULL);
    puts("handled");
}

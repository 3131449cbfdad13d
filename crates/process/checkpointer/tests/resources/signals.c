/* Handlers, the alternate stack, the mask, and the queues of the process and of a thread. */
#include "resource.h"

static sigset_t signals;
static char stack[1 << 16];
static volatile int handled, round_number;

static void on_signal(int signal) { handled += (size_t)((char *)&signal - stack) < sizeof stack; }

static void create(void) {
    sigaltstack(&(stack_t){.ss_sp = stack, .ss_size = sizeof stack}, NULL);
    sigaction(SIGUSR1, &(struct sigaction){.sa_handler = on_signal, .sa_flags = SA_ONSTACK}, NULL);
    signal(SIGUSR2, SIG_IGN);
    sigaddset(&signals, SIGRTMIN);
    sigprocmask(SIG_BLOCK, &signals, NULL);
    sigqueue(getpid(), SIGRTMIN, (union sigval){2});
    pthread_sigqueue(pthread_self(), SIGRTMIN, (union sigval){1});
}

static void verify(void) {
    siginfo_t info;
    CHECK(raise(SIGUSR1) == 0 && raise(SIGUSR2) == 0 && handled == ++round_number);
    CHECK(sigtimedwait(&signals, &info, &(struct timespec){0}) > 0 && info.si_int == round_number);
}

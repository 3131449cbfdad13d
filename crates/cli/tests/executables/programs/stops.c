/* Prints its steps, and exits with a partial result if it notices SIGTERM in the given way. */
#include "steps.h"
#include <pthread.h>
#include <signal.h>
#include <sys/signalfd.h>
#include <sys/wait.h>

static sigset_t term;

static void on_signal(int signal) { _exit(0); }

static void *wait_for_signal(void *unused) {
    while (sigwaitinfo(&term, NULL) != SIGTERM) {}
    _exit(0);
}

int main(int count, char **arguments) {
    int status;
    pid_t child = fork();
    while (child == 0) pause();
    CHECK(kill(child, SIGTERM) == 0 && wait(&status) == child && WTERMSIG(status) == SIGTERM);
    sigaddset(&term, SIGTERM);
    sigprocmask(SIG_BLOCK, &term, NULL);
    CHECK(kill(getpid(), SIGTERM) == 0 && sigwaitinfo(&term, NULL) == SIGTERM);

    /* A signalfd receives the program's own signal, and no other. */
    for (int is_own = 1; is_own >= 0 && !strcmp(arguments[1], "signalfd"); is_own--) {
        struct signalfd_siginfo info;
        int file = signalfd(-1, &term, SFD_NONBLOCK);
        if (is_own) kill(getpid(), SIGTERM);
        else hold("..", 0);
        CHECK((read(file, &info, sizeof info) > 0) == is_own && close(file) == 0);
    }

    pthread_t thread;
    if (!strcmp(arguments[1], "handler")) signal(SIGTERM, on_signal);
    if (!strcmp(arguments[1], "sigwait")) pthread_create(&thread, NULL, wait_for_signal, NULL);
    else if (strcmp(arguments[1], "blocked")) sigprocmask(SIG_UNBLOCK, &term, NULL);
    for (int step = 0; step < STEPS; step++) {
        begin_step(step);
        printf("step %d\n", step), fflush(stdout);
    }
    sigprocmask(SIG_UNBLOCK, &term, NULL);
}

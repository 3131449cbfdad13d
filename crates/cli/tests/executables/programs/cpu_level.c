// Reports whether cpuid shows AVX2: at the start, after a restore, in a new thread, and while a
// handler for SIGSEGV is blocked. That handler and the signal mask must stay as they are.

#include <cpuid.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <unistd.h>

static void *report(void *place) {
    unsigned a, b, c, d;
    __cpuid_count(7, 0, a, b, c, d);
    printf("%s: %s\n", (char *)place, b & bit_AVX2 ? "visible" : "hidden");
    return NULL;
}

static void on_fault(int number) {
    (void)number;
    puts("fault handled");
    fflush(stdout);
    _exit(0);
}

int main(void) {
    sigset_t fault, mask;
    sigemptyset(&fault);
    sigaddset(&fault, SIGSEGV);
    signal(SIGSEGV, on_fault);
    report("start");

    fputs("point 1\n", stderr);
    while (access("../1", F_OK) != 0) usleep(50000);
    report("restored");

    pthread_t thread;
    pthread_create(&thread, NULL, report, "thread");
    pthread_join(thread, NULL);

    sigprocmask(SIG_BLOCK, &fault, NULL);
    report("blocked");
    sigprocmask(SIG_UNBLOCK, &fault, &mask);
    if (!sigismember(&mask, SIGSEGV)) return 1;
    return *(volatile int *)NULL;
}

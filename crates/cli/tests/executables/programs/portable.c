/* Checks the state that must not depend on one CPU or on one kernel's vDSO. */
#include "steps.h"

#include <signal.h>
#include <sys/auxv.h>
#include <time.h>

static volatile int is_done;

/* Holds the program in a handler that returns to the vDSO. */
static void on_alarm(int signal, siginfo_t *info, void *context) {
    uint64_t instruction = ((ucontext_t *)context)->uc_mcontext.gregs[REG_RIP];
    if (is_done || instruction - getauxval(AT_SYSINFO_EHDR) >= 8192) return;
    hold(getenv("STEPS_CONTROL"), 2);
    is_done = 1;
}

/* The trampoline for lazy binding saves and restores no component that this CPU lacks. */
static void check_trampoline(void) {
    char *code;
    uint32_t enabled, mask;
    __asm__("lea _GLOBAL_OFFSET_TABLE_(%%rip), %0; mov 16(%0), %0" : "=r"(code));
    __asm__("xgetbv" : "=a"(enabled) : "c"(0) : "edx");
    for (int found = 0; found < 2; found++) {
        CHECK(code = memmem(code + 1, 256, "\x31\xd2", 2));
        memcpy(&mask, code - 4, 4);
        CHECK(mask != 0 && (mask & ~enabled) == 0);
    }
}

int main(void) {
    char released[4096];
    snprintf(released, sizeof released, "%s/2", getenv("STEPS_CONTROL"));
    hold(getenv("STEPS_CONTROL"), 1);
    sigaction(SIGALRM, &(struct sigaction){.sa_sigaction = on_alarm, .sa_flags = SA_SIGINFO}, NULL);
    ualarm(5000, 5000);
    while (access(released, F_OK) != 0) {
        for (int i = 0; i < 1000; i++) clock_gettime(CLOCK_MONOTONIC, &(struct timespec){0});
    }
    check_trampoline();
    CHECK(getauxval(AT_MINSIGSTKSZ) >= 4096);
    return 0;
}

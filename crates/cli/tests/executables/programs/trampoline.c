/* Checks that glibc's trampoline for lazy binding saves no register component that this CPU lacks,
 * from the moment at which a checkpoint could find the trampoline in progress. */
#include "steps.h"

#include <pthread.h>
#include <signal.h>
#include <sys/mman.h>

static uint32_t enabled;
/* The instruction that loads the mask of the components into eax. */
static char *load;

static void check_mask(uint32_t mask) { CHECK(mask != 0 && (mask & ~enabled) == 0); }

static void *check_code(void *unused) {
    check_mask(*(volatile uint32_t *)(load + 1));
    return unused;
}

static void on_fault(int signal, siginfo_t *info, void *context) {
    check_code(NULL);
    check_mask(((ucontext_t *)context)->uc_mcontext.gregs[REG_RAX]);
    _exit(0);
}

/* The process's first signal arrives between the load of the mask and its use. */
static void interrupt_trampoline(void) {
    static char signal_stack[1 << 16];
    sigaltstack(&(stack_t){.ss_sp = signal_stack, .ss_size = sizeof signal_stack}, NULL);
    struct sigaction action = {.sa_sigaction = on_fault, .sa_flags = SA_SIGINFO | SA_ONSTACK};
    sigaction(SIGSEGV, &action, NULL);
    void *inaccessible = mmap(NULL, 4096, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    __asm__ volatile("mov %0, %%rsp; jmp *%1" : : "r"(inaccessible), "r"(load) : "memory");
}

int main(int count, char **arguments) {
    __asm__("xgetbv" : "=a"(enabled) : "c"(0) : "edx");
    __asm__("lea _GLOBAL_OFFSET_TABLE_(%%rip), %0; mov 16(%0), %0" : "=r"(load));
    CHECK(load = memmem(load, 256, "\x31\xd2", 2));
    load -= 5;

    if (strcmp(arguments[1], "signal") == 0) {
        interrupt_trampoline();
    } else if (strcmp(arguments[1], "thread") == 0) {
        pthread_t thread;
        pthread_create(&thread, NULL, check_code, NULL);
        check_code(NULL);
        pthread_join(thread, NULL);
    } else {
        for (int step = 0; step < STEPS; step++) begin_step(step);
        check_code(NULL);
    }
    return 0;
}

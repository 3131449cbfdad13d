/* The program that `plurix doctor` checkpoints and restores. It has the state that depends on the
 * kernel or the CPU: lazily loaded huge pages, a signal frame, the vDSO, and unbound symbols. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <pthread.h>
#include <semaphore.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define CHECK(condition)                                                                           \
    ((condition) ? (void)0 : (fputs("the test program expected " #condition "\n", stderr), exit(1)))

#include "test_program_arch.h"

enum { PAGE = 4096, BYTES = 12 << 20, STACK_BYTES = 1 << 18 };

static volatile char *memory;
static sem_t resumed;

static void check_memory(void) {
    for (int at = 0; at < BYTES; at += PAGE) {
        if (at < BYTES / 2 || at >= BYTES / 2 + STACK_BYTES) CHECK(memory[at] == at % 127 + 1);
    }
}

static void wait_in_handler(int signal) {
    CHECK(signal == SIGUSR1 && close(creat("ready", 0600)) == 0);
    while (access("resumed", F_OK) != 0) usleep(20000);
}

static void *read_memory(void *result) {
    while (sem_trywait(&resumed) != 0) check_memory(), usleep(5000);
    return result;
}

static long nanoseconds(void) {
    struct timespec time;
    CHECK(clock_gettime(CLOCK_MONOTONIC, &time) == 0);
    return time.tv_sec * 1000000000L + time.tv_nsec;
}

int main(void) {
    CHECK(access("resumed", F_OK) != 0 && sem_init(&resumed, 0, 0) == 0);
    char *pages = mmap(NULL, BYTES, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    CHECK((memory = pages) != MAP_FAILED);
    madvise(pages, BYTES, MADV_HUGEPAGE);
    for (int at = 0; at < BYTES; at += PAGE) memory[at] = at % 127 + 1;
    /* A restore loads the thread's control block before the rest of its huge page. */
    pthread_t thread;
    pthread_attr_t attributes;
    pthread_attr_init(&attributes);
    pthread_attr_setstack(&attributes, pages + BYTES / 2, STACK_BYTES);
    CHECK(pthread_create(&thread, &attributes, read_memory, pages) == 0);
    long start = nanoseconds();
    signal(SIGUSR1, wait_in_handler);
    if (has_vector_registers()) raise_with_vector();
    else raise(SIGUSR1);

    /* These are the first calls of the functions, so the dynamic loader binds them now. */
    void *result;
    CHECK(sem_post(&resumed) == 0 && pthread_join(thread, &result) == 0 && result == pages);
    CHECK(nanoseconds() >= start);
    check_memory();
    return 0;
}

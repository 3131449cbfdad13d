/* Threads and forked processes keep their registration of restartable sequences. */
#include "resource.h"
#include <sys/wait.h>

static pthread_barrier_t barrier;

/* A thread has at most one registration. This makes one if the C library has not. */
static int try_to_register(void) {
    static __thread _Alignas(32) int areas[4][8], count;
    return syscall(SYS_rseq, areas[count++], sizeof areas[0], 0, 0x53053053) == 0 ? 0 : errno;
}

static void *run(void *unused) {
    try_to_register();
    for (;;) {
        pthread_barrier_wait(&barrier);
        pthread_barrier_wait(&barrier);
        CHECK(try_to_register() == EINVAL);
    }
}

static void create(void) {
    try_to_register();
    int status, child = fork();
    if (child > 0) {
        CHECK(waitpid(child, &status, 0) == child && status == 0);
        exit(try_to_register() != EINVAL);
    }
    pthread_barrier_init(&barrier, NULL, 2);
    start_thread(run, NULL);
    pthread_barrier_wait(&barrier);
}

static void verify(void) {
    CHECK(try_to_register() == EINVAL);
    pthread_barrier_wait(&barrier);
    pthread_barrier_wait(&barrier);
}

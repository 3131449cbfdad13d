/* A process whose main thread has exited ends with its last threads. */
#include "resource.h"

enum { LAST_THREADS = 8 };
static int id;
static pthread_barrier_t end;

/* Bypasses the C library, which would make the last thread end the whole process. */
static void *exit_together(void *unused) {
    pthread_barrier_wait(&end);
    syscall(SYS_exit, 0);
    return unused;
}

static void *run(void *main_thread) {
    CHECK(pthread_join((pthread_t)main_thread, NULL) == 0);
    restore_and_verify();
    pthread_barrier_init(&end, NULL, LAST_THREADS);
    for (int i = 1; i < LAST_THREADS; i++) start_thread(exit_together, NULL);
    return exit_together(NULL);
}

static void create(void) {
    id = getpid();
    start_thread(run, (void *)pthread_self());
    pthread_exit(NULL);
}

static void verify(void) {
    CHECK(getpid() == id && gettid() != id);
}

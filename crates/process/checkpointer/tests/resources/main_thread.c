/* A process whose main thread has exited ends with its last thread. */
#include "resource.h"

static int id;

static void *run(void *main_thread) {
    CHECK(pthread_join((pthread_t)main_thread, NULL) == 0);
    restore_and_verify();
    return NULL;
}

static void create(void) {
    id = getpid();
    start_thread(run, (void *)pthread_self());
    pthread_exit(NULL);
}

static void verify(void) {
    CHECK(getpid() == id && gettid() != id);
}

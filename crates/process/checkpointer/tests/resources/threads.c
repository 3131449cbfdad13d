/* The id, name, registers, thread-local storage and robust mutexes of blocked threads. */
#include "resource.h"
#include <fenv.h>
#include <semaphore.h>

static struct worker {
    pthread_t thread;
    pthread_mutex_t mutex;
    sem_t ready, released;
} workers[2], *next = workers;
static __thread volatile int id;

static void *run(void *argument) {
    struct worker *own = argument;
    char name[16];
    id = gettid(), fesetround(FE_UPWARD), prctl(PR_SET_NAME, "a) :\xff");
    CHECK(pthread_mutex_lock(&own->mutex) == 0 && sem_post(&own->ready) == 0);
    CHECK(sem_wait(&own->released) == 0 && id == gettid() && fegetround() == FE_UPWARD);
    CHECK(prctl(PR_GET_NAME, name) == 0 && strcmp(name, "a) :\xff") == 0);
    return NULL;
}

static void create(void) {
    pthread_mutexattr_t robust;
    pthread_mutexattr_init(&robust);
    pthread_mutexattr_setrobust(&robust, PTHREAD_MUTEX_ROBUST);
    /* Only a thread of the same process may write this file. */
    CHECK(write(open("/proc/thread-self/comm", O_RDWR | O_CLOEXEC), "b) :\xfe", 5) == 5);
    for (struct worker *it = workers; it < workers + 2; it++) {
        pthread_mutex_init(&it->mutex, &robust);
        it->thread = start_thread(run, it);
        sem_wait(&it->ready);
    }
}

static void verify(void) {
    CHECK(sem_post(&next->released) == 0 && pthread_join(next->thread, NULL) == 0);
    CHECK(pthread_mutex_trylock(&next++->mutex) == EOWNERDEAD);
}

/* Uses POSIX barriers in several ways, and prints whether most waits have bypassed their memory. */
#include "steps.h"

#include <pthread.h>
#include <stdatomic.h>

enum { THREADS = 4, ROUNDS = 5 };

static pthread_barrier_t all, pairs[2], *temporary;
static struct __attribute__((aligned(4096))) {
    int round, serial;
} threads[THREADS];

static void wait_at(pthread_barrier_t *barrier, int *serial) {
    int result = pthread_barrier_wait(barrier);
    CHECK(result == 0 || result == PTHREAD_BARRIER_SERIAL_THREAD);
    *serial += result != 0;
}

static void *work(void *argument) {
    int id = (intptr_t)argument, *serial = &threads[id].serial;
    for (int step = 0; step < STEPS; step++) {
        if (id == 0) {
            begin_step(step);
            /* This gathers the threads, while the others wait. */
            if (step == 20 || step == 170) CHECK(system("true") == 0);
            CHECK(pthread_barrier_init(temporary = malloc(sizeof all), NULL, THREADS) == 0);
        }
        for (int round = 1; round <= ROUNDS; round++) {
            threads[id].round++;
            wait_at(&all, serial);
            CHECK(threads[(id + 1) % THREADS].round == threads[id].round);
            wait_at(&pairs[id % 2], serial);
            wait_at(&all, serial);
        }
        /* The barrier may be destroyed while the other threads are still leaving it. */
        pthread_barrier_t *barrier = temporary;
        if (pthread_barrier_wait(barrier)) {
            CHECK(pthread_barrier_destroy(barrier) == 0);
            free(memset(barrier, 0, sizeof all));
        }
    }
    return NULL;
}

int main(void) {
    pthread_t ids[THREADS];
    pthread_barrier_init(&all, NULL, THREADS);
    for (int it = 0; it < 2; it++) pthread_barrier_init(&pairs[it], NULL, 2);
    for (intptr_t id = 0; id < THREADS; id++) pthread_create(&ids[id], NULL, work, (void *)id);
    int serial = 0;
    for (int id = 0; id < THREADS; id++) pthread_join(ids[id], NULL), serial += threads[id].serial;
    CHECK(serial == STEPS * ROUNDS * 4);
    /* glibc counts the threads that have entered a barrier in its first word. */
    printf("bypassed: %d\n", *(_Atomic uint32_t *)&all < STEPS * ROUNDS * THREADS);
}

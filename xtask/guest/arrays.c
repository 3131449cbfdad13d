/* Two threads update 8 MiB, which the kernel may back with huge pages, like their stacks. */
#include "steps.h"

#include <math.h>
#include <pthread.h>

enum { LENGTH = 1 << 19 };
static uint64_t *data;
static pthread_barrier_t barrier;

static void *work(void *half) {
    uint64_t *own = half;
    for (int step = 0; step < STEPS; step++) {
        if (own == data) begin_step(step);
        for (int i = step; i < LENGTH; i += 4099) own[i] += i;
        pthread_barrier_wait(&barrier);
    }
    return NULL;
}

int main(void) {
    pthread_t thread;
    CHECK(data = calloc(2 * LENGTH, sizeof *data));
    pthread_barrier_init(&barrier, NULL, 2);
    CHECK(pthread_create(&thread, NULL, work, data + LENGTH) == 0);
    work(data);
    /* The remaining functions are bound lazily, after the restore. */
    pthread_join(thread, NULL);
    uint64_t hash = 0;
    for (int i = 0; i < 2 * LENGTH; i++) hash = hash * 31 + data[i];
    printf("%lu %.3f\n", hash, cbrt(hash));
}

/* Two threads take turns at one falsely shared array, one truly shared counter and two heap blocks.
 * The comments mark the lines that the profile must name. */
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>

#ifndef ROUNDS
#define ROUNDS 100
#endif
#ifndef IDLE_ROUNDS
#define IDLE_ROUNDS ROUNDS
#endif
#define PAGE __attribute__((aligned(4096)))

/* The arrays are large, so that a fault on one does not prefetch the other. */
PAGE volatile long per_thread[1 << 17];
PAGE volatile long total[1 << 17];
PAGE pthread_barrier_t barrier;
static volatile long *early, *late;

static void *work(void *argument) {
    long id = (long)argument;
    /* Let the threads be distributed, so that a deputy allocates the second block. */
    for (int round = 0; round < IDLE_ROUNDS; round++) pthread_barrier_wait(&barrier);
    if (id == 1) late = calloc(1 << 20, sizeof *late); /* late */
    for (int round = 0; round < 2 * ROUNDS; round++) {
        pthread_barrier_wait(&barrier);
        if (round % 2 != id) continue;
        per_thread[id]++; /* per_thread */
        total[0]++;       /* total */
        early[5000]++;
        late[5000]++;
    }
    return NULL;
}

int main(void) {
    pthread_t thread;
    early = calloc(1 << 20, sizeof *early); /* early */
    pthread_barrier_init(&barrier, NULL, 2);
    pthread_create(&thread, NULL, work, (void *)1);
#ifdef _OPENMP
#pragma omp parallel num_threads(2)
    (void)total[0];
#endif
    work(NULL);
    pthread_join(thread, NULL);
    printf("%ld\n", per_thread[0] + per_thread[1] + total[0] + early[5000] + late[5000]);
}

/* Measures an OpenMP program with two threads. The argument scales the number of repetitions.
 * Prints "result", then the microseconds per empty parallel region and per barrier, the nanoseconds
 * per uncontended lock and unlock, and the milliseconds per sweep of a stencil over 128 MiB. */
#include <omp.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>

enum { ROWS = 8192, COLUMNS = 1024 };

static double grids[2][ROWS][COLUMNS];

static void region(long count) {
    for (long i = 0; i < count; i++) {
#pragma omp parallel num_threads(2)
        __asm__ volatile("");
    }
}

static void barrier(long count) {
#pragma omp parallel num_threads(2)
    for (long i = 0; i < count; i++) {
#pragma omp barrier
    }
}

static void mutex(long count) {
#pragma omp parallel num_threads(2)
    {
        pthread_mutex_t own = PTHREAD_MUTEX_INITIALIZER;
        for (long i = 0; i < count; i++) pthread_mutex_lock(&own), pthread_mutex_unlock(&own);
    }
}

static void stencil(long count) {
    for (long step = 0; step < count; step++) {
        double(*old)[COLUMNS] = grids[step % 2], (*new)[COLUMNS] = grids[1 - step % 2];
#pragma omp parallel for num_threads(2)
        for (int i = 1; i < ROWS - 1; i++)
            for (int j = 1; j < COLUMNS - 1; j++)
                new[i][j] = (old[i - 1][j] + old[i + 1][j] + old[i][j - 1] + old[i][j + 1]) / 4 + 1;
    }
}

static double seconds_each(void (*operation)(long), long count) {
    operation(2);
    double start = omp_get_wtime();
    operation(count);
    return (omp_get_wtime() - start) / count;
}

int main(int count, char **arguments) {
    long scale = atol(arguments[1]);
    double regions = seconds_each(region, 20 * scale), barriers = seconds_each(barrier, 20 * scale);
    double locks = seconds_each(mutex, 500000 * scale), sweeps = seconds_each(stencil, 2 * scale);
    fprintf(stderr, "result %f %f %f %f\n", regions * 1e6, barriers * 1e6, locks * 1e9, sweeps * 1e3);
    return 0;
}

/* Threads that multiply matrices with OpenBLAS, which is loaded as Python loads it. Prints the sum
 * of the products, and then whether the threads have used separate scratch buffers. */
#include "steps.h"

#include <dlfcn.h>
#include <pthread.h>
#include <sys/wait.h>

enum { WORKERS = 3, SIDE = 128, ROW_MAJOR = 101, NO_TRANSPOSE = 111 };

static void (*dgemm)(int, int, int, int, int, int, double, const double *, int, const double *, int,
                     double, double *, int);
static void (*set_threads)(int);
static void *(*take_buffer)(int);
static void (*return_buffer)(void *);

static pthread_barrier_t barrier;
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static void *buffers[WORKERS];
static double sums[WORKERS];

/* Squares a matrix of small integers, so that the result is exact, and returns its sum. */
static double square(int seed) {
    double *matrix = malloc(2 * SIDE * SIDE * sizeof *matrix), *product = matrix + SIDE * SIDE;
    for (int i = 0; i < SIDE * SIDE; i++) matrix[i] = (i * seed) % 7;
    dgemm(ROW_MAJOR, NO_TRANSPOSE, NO_TRANSPOSE, SIDE, SIDE, SIDE, 1, matrix, SIDE, matrix, SIDE, 0,
          product, SIDE);
    double sum = 0;
    for (int i = 0; i < SIDE * SIDE; i++) sum += product[i];
    free(matrix);
    return sum;
}

/* Returns the buffer for the calling thread's next operation, while no other buffer is in use. */
static void *next_buffer(void *unused) {
    pthread_mutex_lock(&lock);
    void *buffer = take_buffer(0);
    return_buffer(buffer);
    pthread_mutex_unlock(&lock);
    return (void)unused, buffer;
}

static void *work(void *argument) {
    long id = (long)argument;
    for (int step = 1; step <= STEPS; step++) {
        if (id == 0) begin_step(step);
        sums[id] += square(step + id);
        pthread_barrier_wait(&barrier);
    }
    buffers[id] = next_buffer(NULL);
    pthread_barrier_wait(&barrier);
    return NULL;
}

int main(void) {
    void *library = dlopen("libopenblas.so.0", RTLD_NOW);
    CHECK(library && (dgemm = dlsym(library, "cblas_dgemm")));
    set_threads = dlsym(library, "openblas_set_num_threads");
    take_buffer = dlsym(library, "blas_memory_alloc");
    return_buffer = dlsym(library, "blas_memory_free");

    /* The library's own threads must still work, also in a child. */
    set_threads(2);
    double first = square(1);
    int status;
    if (fork() == 0) _exit(square(1) != first);
    CHECK(wait(&status) > 0 && status == 0);
    set_threads(1);

    pthread_t threads[WORKERS];
    pthread_barrier_init(&barrier, NULL, WORKERS);
    for (long id = 1; id < WORKERS; id++)
        CHECK(pthread_create(&threads[id], NULL, work, (void *)id) == 0);
    work(0);
    for (int id = 1; id < WORKERS; id++) pthread_join(threads[id], NULL);

    /* A new thread must get the buffer of one that has exited. */
    void *reused;
    CHECK(pthread_create(threads, NULL, next_buffer, NULL) == 0);
    CHECK(pthread_join(*threads, &reused) == 0 && (reused == buffers[1] || reused == buffers[2]));

    int are_separate =
        buffers[0] != buffers[1] && buffers[1] != buffers[2] && buffers[2] != buffers[0];
    printf("%.0f\nseparate: %d\n", first + sums[0] + sums[1] + sums[2], are_separate);
}

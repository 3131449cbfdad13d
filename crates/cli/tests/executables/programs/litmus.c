/* Litmus tests for C11 atomics (Alglave et al., "Litmus: running tests against hardware", TACAS
 * 2011). Each counts the outcomes that the language forbids. The variables are on one page in even
 * rounds, and on separate pages in odd ones. */
#include <pthread.h>
#include <sched.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>

enum { THREADS = 4, ROUNDS = 40, INCREMENTS = 2000, PAGE_WORDS = 1024 };
#define relaxed memory_order_relaxed

static _Alignas(4096) atomic_int memory[3 * PAGE_WORDS];
static _Alignas(4096) int seen[THREADS][PAGE_WORDS];
static pthread_barrier_t barrier;

typedef struct {
    const char *name;
    void (*run)(int thread, atomic_int *x, atomic_int *y, int *seen);
    int (*is_forbidden)(atomic_int *x, atomic_int *y);
} Test;

static void store_buffering(int thread, atomic_int *x, atomic_int *y, int *seen) {
    if (thread < 2) *(thread ? x : y) = 1, *seen = *(thread ? y : x);
}

static void fenced_store_buffering(int thread, atomic_int *x, atomic_int *y, int *seen) {
    if (thread >= 2) return;
    atomic_store_explicit(thread ? x : y, 1, relaxed);
    atomic_thread_fence(memory_order_seq_cst);
    *seen = atomic_load_explicit(thread ? y : x, relaxed);
}

static int saw_neither(atomic_int *x, atomic_int *y) { return !seen[0][0] && !seen[1][0]; }

/* On x86, these are plain stores and loads. The reader spins without any system call. */
static void message_passing(int thread, atomic_int *x, atomic_int *y, int *seen) {
    if (thread == 0) {
        atomic_store_explicit(x, 1, relaxed);
        atomic_store_explicit(y, 1, memory_order_release);
    } else if (thread == 1) {
        while (!atomic_load_explicit(y, memory_order_acquire)) {}
        *seen = atomic_load_explicit(x, relaxed);
    }
}

static int saw_stale_data(atomic_int *x, atomic_int *y) { return !seen[1][0]; }

static void independent_reads(int thread, atomic_int *x, atomic_int *y, int *seen) {
    if (thread < 2) *(thread ? y : x) = 1;
    else seen[0] = *(thread == 2 ? x : y), seen[1] = *(thread == 2 ? y : x);
}

static int saw_both_orders(atomic_int *x, atomic_int *y) {
    return seen[2][0] && !seen[2][1] && seen[3][0] && !seen[3][1];
}

static void counters(int thread, atomic_int *x, atomic_int *y, int *seen) {
    for (int i = 0, old = 0; i < INCREMENTS; i++) {
        atomic_fetch_add_explicit(x, 1, relaxed);
        while (!atomic_compare_exchange_weak(y, &old, old + 1)) {}
    }
}

static int lost_update(atomic_int *x, atomic_int *y) {
    return *x != THREADS * INCREMENTS || *y != THREADS * INCREMENTS;
}

static void spin_lock(int thread, atomic_int *x, atomic_int *y, int *seen) {
    for (int i = 0; i < INCREMENTS; i++) {
        while (atomic_exchange_explicit(x, 1, memory_order_acquire)) sched_yield();
        atomic_store_explicit(y, atomic_load_explicit(y, relaxed) + 1, relaxed);
        atomic_store_explicit(x, 0, memory_order_release);
    }
}

static int lost_exclusion(atomic_int *x, atomic_int *y) { return *y != THREADS * INCREMENTS; }

static const Test TESTS[] = {
    {"store buffering", store_buffering, saw_neither},
    {"store buffering with fences", fenced_store_buffering, saw_neither},
    {"message passing", message_passing, saw_stale_data},
    {"independent reads of independent writes", independent_reads, saw_both_orders},
    {"read-modify-write", counters, lost_update},
    {"spin lock", spin_lock, lost_exclusion},
};

static void *run_tests(void *index) {
    long thread = (long)index;
    for (const Test *test = TESTS; test < TESTS + sizeof TESTS / sizeof *TESTS; test++) {
        int forbidden = 0;
        for (int round = 0; round < ROUNDS; round++) {
            atomic_int *x = memory, *y = memory + (round % 2 ? 2 * PAGE_WORDS : 16);
            if (thread == 0) *x = *y = 0;
            pthread_barrier_wait(&barrier);
            /* Every thread starts with a cached copy, which must not be used once it is stale. */
            if (*x || *y) abort();
            pthread_barrier_wait(&barrier);
            test->run(thread, x, y, seen[thread]);
            pthread_barrier_wait(&barrier);
            if (thread == 0) forbidden += test->is_forbidden(x, y);
        }
        if (thread == 0) printf("%s: %d forbidden outcomes\n", test->name, forbidden);
    }
    return NULL;
}

int main(void) {
    pthread_t threads[THREADS];
    pthread_barrier_init(&barrier, NULL, THREADS);
    for (long i = 1; i < THREADS; i++) pthread_create(&threads[i], NULL, run_tests, (void *)i);
    run_tests(0);
    for (int i = 1; i < THREADS; i++) pthread_join(threads[i], NULL);
    return 0;
}

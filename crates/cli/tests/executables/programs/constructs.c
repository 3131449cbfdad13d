/* Checks the OpenMP constructs that Plurix implements itself, and the return to the runtime.
 * Prints whether the runtime's barrier has been replaced. It can also be built as a library. */
#include "steps.h"
#include <dlfcn.h>
#include <omp.h>
#include <stdbool.h>
#include <sys/mman.h>

enum { COUNT = 301 };
static int visits[COUNT], marker;
#pragma omp threadprivate(marker)

static void visit(long index) {
#pragma omp atomic
    visits[index]++;
    /* The first thread's share takes longest, so that the others steal from it. */
    if (index < 40) usleep(100);
}

static void expect_visits(int count, int stride) {
    for (int i = 0; i < COUNT; i++) CHECK(visits[i] == (i % stride ? 0 : count));
    memset(visits, 0, sizeof visits);
}

/* Runs inside a region, or outside of any. */
static void orphaned(int size, size_t count) {
    static long last, sum;
    CHECK(omp_get_num_threads() == size && omp_in_parallel() == (size > 1));
    int token = 0, previous = -1;
#pragma omp single copyprivate(token)
    token = 42, sum = 0;
    CHECK(token == 42);
#pragma omp for schedule(dynamic, 7) lastprivate(last) nowait
    for (long i = COUNT - 1; i >= 0; i--) visit(last = i);
#pragma omp for schedule(dynamic) nowait
    for (int i = 0; i < (int)count - COUNT; i++) abort();
#pragma omp for schedule(monotonic : dynamic, 20) nowait
    for (int i = 0; i < COUNT; i++) {
        CHECK(i > previous);
        visit(previous = i);
    }
#pragma omp for schedule(guided) reduction(+ : sum)
    for (size_t i = 0; i < count; i++) visit(i), sum += i;
    CHECK(last == 0 && sum == COUNT * (COUNT - 1L) / 2);
#pragma omp sections
    {
        for (int i = 0; i < COUNT; i += 2) visit(i);
#pragma omp section
        for (int i = 1; i < COUNT; i += 2) visit(i);
    }
#pragma omp for schedule(runtime) nowait
    for (int i = 0; i < COUNT; i++) visit(i);
#pragma omp for schedule(dynamic, 30) ordered
    for (int i = 0; i < COUNT; i++) {
#pragma omp ordered
        CHECK(sum++ == COUNT * (COUNT - 1L) / 2 + i);
    }
#pragma omp single
    expect_visits(5, 1);
}

static void create_tasks(void) {
    for (int i = 0; i < COUNT; i += 100) {
#pragma omp task
        visit(i);
    }
}

static void regions(int size) {
    omp_set_num_threads(size);
#pragma omp parallel
    {
        CHECK(omp_get_max_threads() == size);
        marker = omp_get_thread_num();
        omp_set_num_threads(5);
        orphaned(size, COUNT);
#pragma omp parallel
        CHECK(omp_get_num_threads() == (size > 1 ? 1 : 5));
    }
    CHECK(omp_get_max_threads() == size);
    orphaned(1, COUNT);
#pragma omp parallel if (0)
    orphaned(1, COUNT);
#pragma omp parallel for schedule(dynamic, 5)
    for (int i = 0; i < COUNT; i += 3) visit(i);
    expect_visits(1, 3);
    /* The first task appears before a barrier, and then before the end of a region. */
    for (int creator = 0; creator < size; creator++) {
#pragma omp parallel
        {
            if (omp_get_thread_num() == creator) create_tasks();
#pragma omp barrier
#pragma omp single
            expect_visits(1, 100);
        }
#pragma omp parallel
        if (omp_get_thread_num() == creator || omp_get_thread_num() == 0) create_tasks();
        expect_visits(creator ? 2 : 1, 100);
    }
}

/* Returns whether Plurix has the threads. See `struct team` in preload/team.h. */
static bool has_team(void) {
    long *team = (long *)0x554001000000;
    return msync(team, 1, MS_ASYNC) == 0 && team[4] > 0;
}

static void count_thread(void *count) {
#pragma omp atomic
    *(int *)count += omp_get_num_threads();
#pragma omp barrier
}

/* A changed setting must reach the threads of the next region, and serial code. */
static void nested(void) {
    int count = 0;
    omp_set_max_active_levels(2);
#pragma omp parallel reduction(+ : count)
#pragma omp parallel reduction(+ : count)
    count++;
    CHECK(count == 2 * 2 && omp_get_max_active_levels() == 2);
    omp_set_max_active_levels(1);
}

struct pair {
    int threads, sum;
};

static struct pair add(struct pair a, struct pair b) {
    return (struct pair){a.threads + b.threads, a.sum + b.sum};
}

/* More shared variables than registers for arguments, and a reduction that needs a lock. */
static void many_variables(void) {
    struct pair total = {0};
    volatile int a = 1, b = 2, c = 3, d = 4, e = 5, f = 6;
#pragma omp declare reduction(add : struct pair : omp_out = add(omp_out, omp_in))
#pragma omp parallel reduction(add : total)
    total = (struct pair){1, a + b + c + d + e + f};
    CHECK(total.threads == 2 && total.sum == 2 * 21);
}

/* Calls the runtime without an import. */
static void unredirected(void) {
    int (*size)(void) = dlsym(RTLD_DEFAULT, "omp_get_num_threads"), count = 0;
    void (*barrier)(void) = dlsym(RTLD_DEFAULT, "GOMP_barrier");
    void (*parallel)(void *, void *, unsigned, unsigned) = dlsym(RTLD_DEFAULT, "GOMP_parallel");
    CHECK(size() == 1 && omp_get_level() == 0);
    barrier();
    parallel(count_thread, &count, 3, 0);
#pragma omp parallel
    {
        CHECK(size() == 2 && omp_get_level() == 1);
        parallel(count_thread, &count, 1, 0);
    }
    CHECK(count == 3 * 3 + 2);
}

int main(void) {
    int sizes[] = {4, 1, 3, 2, 2};
    for (int i = 0; i < 5; i++) regions(sizes[i]);
    nested();
    many_variables();
    unredirected();
    bool is_replaced = has_team();
    CHECK(dlopen("libm.so.6", RTLD_NOW) && !has_team());
#pragma omp parallel
    CHECK(marker == omp_get_thread_num() && omp_get_num_threads() == 2);
    /* Too many changes of the size make the runtime take over. */
    for (int i = 0; i < 20; i++) {
#pragma omp parallel num_threads(2 + i % 2)
        CHECK(omp_get_num_threads() == 2 + i % 2);
    }
    CHECK(!has_team());
    regions(3);
    printf("replaced: %d\n", is_replaced);
}

/* Uses every common OpenMP construct repeatedly, and prints results that depend on all of them. */
#include "steps.h"

#include <omp.h>

enum { COUNT = 3000 };

static long values[COUNT], seed, order;
#pragma omp threadprivate(seed)

static long fibonacci(int n) {
    long a, b;
    if (n < 2) return n;
#pragma omp task shared(a)
    a = fibonacci(n - 1);
#pragma omp task shared(b)
    b = fibonacci(n - 2);
#pragma omp taskwait
    return a + b;
}

static long loops(int step) {
    long sum = 0, last = 0;
#pragma omp parallel
    {
#pragma omp for schedule(static, 7)
        for (int i = 0; i < COUNT; i++) values[i] += i + step;
#pragma omp for schedule(dynamic, 200)
        for (int i = 0; i < COUNT; i++) values[i] ^= values[i] >> 3;
#pragma omp for schedule(guided) reduction(+ : sum)
        for (int i = 0; i < COUNT; i++) sum += values[COUNT - 1 - i];
#pragma omp for schedule(runtime) ordered lastprivate(last)
        for (int i = 0; i < 6; i++) {
#pragma omp ordered
            last = order = order * 31 % 1000003 + i;
        }
    }
    return sum + last;
}

static long synchronization(int step) {
    long atomic = 0, critical = 0, locked = 0, sections[2];
    double real = 0;
    omp_lock_t lock;
    omp_init_lock(&lock);
    seed = step;
#pragma omp parallel copyin(seed)
    {
        long *shared;
        seed += omp_get_thread_num();
#pragma omp single copyprivate(shared)
        *(shared = malloc(100000)) = step;
#pragma omp atomic
        atomic += seed + *shared;
#pragma omp atomic
        real += 0.5;
#pragma omp critical
        critical = critical * 3 + 1;
        omp_set_lock(&lock), locked += seed, omp_unset_lock(&lock);
#pragma omp sections
        {
#pragma omp section
            sections[0] = lrand48();
#pragma omp section
            sections[1] = printf("step %d\n", step);
        }
#pragma omp master
        free(shared);
    }
    return atomic + critical + locked + sections[0] + sections[1] + (long)real;
}

static long tasks(void) {
    long result = 0, nested = 0;
    omp_set_max_active_levels(2);
#pragma omp parallel
#pragma omp single
    {
#pragma omp task depend(out : result)
        result = fibonacci(8);
#pragma omp task depend(inout : result)
        result *= 2;
#pragma omp parallel num_threads(2) reduction(+ : nested)
        nested += omp_get_level();
    }
    return result + nested;
}

int main(int count, char **arguments) {
    for (int step = 0; step < (count > 1 ? atoi(arguments[1]) : STEPS); step++) {
        begin_step(step);
        /* Most steps are short, because a test machine has fewer cores than threads. */
        printf("%ld\n", step % 10 ? order : loops(step));
        if (step % 10 == 3) printf("%ld\n", synchronization(step));
        if (step % 20 == 7) printf("%ld\n", tasks());
    }
    return 0;
}

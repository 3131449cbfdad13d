/* Alternates parallel updates of an array with serial sweeps over all of it. The argument is the
 * number of rounds. */
#include "steps.h"

enum { COUNT = 16 << 20 };
static uint64_t values[COUNT];

int main(int count, char **arguments) {
    uint64_t hash = 0;
    for (int step = 0; step < STEPS; step++) {
        begin_step(step);
        if (step % (STEPS / atoi(arguments[1])) != 0) continue;
#pragma omp parallel for
        for (long i = 0; i < COUNT; i++) values[i] += i * (hash | 1);
        for (long i = 0; i < COUNT; i++) {
            values[i] ^= hash = (hash + values[i]) % 1000003 * 31 % 999983 % (999979 + step);
            if (i % (COUNT / 4) == 1000) printf("%lu\n", hash), fflush(stdout);
        }
    }
}

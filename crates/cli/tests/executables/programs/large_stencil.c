/* Initializes two grids on one thread, and sweeps over them in parallel.
 * The arguments are their total size in MiB and the number of sweeps. */
#include "steps.h"

#include <dlfcn.h>
#include <signal.h>

enum { COLUMNS = 1024 };
static volatile sig_atomic_t signals;

static void on_signal(int signal) { signals++; }

int main(int count, char **arguments) {
    long rows = atol(arguments[1]) * 64, sweeps = count > 2 ? atol(arguments[2]) : 4;
    uint64_t(*old)[COLUMNS] = malloc(rows * sizeof *old), (*new)[COLUMNS] = malloc(rows * sizeof *new);
    for (long i = 0; i < rows; i++)
        for (long j = 0; j < COLUMNS; j++) new[i][j] = old[i][j] = i * j % 1000;
    for (int step = 0; step < STEPS; step++) {
        begin_step(step);
        if (step % (STEPS / sweeps) != 0) continue;
        uint64_t sum = 0, (*swap)[COLUMNS] = old;
#pragma omp parallel for reduction(+ : sum)
        for (long i = 1; i < rows - 1; i++)
            for (long j = 1; j < COLUMNS - 1; j++)
                sum += new[i][j] = (old[i - 1][j] + old[i + 1][j] + old[i][j - 1] + old[i][j + 1]) / 4 + 1;
        old = new, new = swap;
        /* None of these may need all memory on one host. */
        CHECK(signal(SIGUSR1, on_signal) != SIG_ERR && raise(SIGUSR1) == 0 && raise(SIGWINCH) == 0);
        CHECK(dlclose(dlopen("libm.so.6", RTLD_NOW)) == 0);
        /* This pause is long, so a program that fits on one host might be gathered for it. */
        if (step == STEPS / 2 && atol(arguments[1]) > 512) CHECK(system("exit 3") == 3 << 8);
        printf("%d %lu\n", signals, sum), fflush(stdout);
    }
}

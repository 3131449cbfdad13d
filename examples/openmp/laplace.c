/* An ordinary OpenMP program: Laplace's equation on a square grid, by Jacobi iteration.
 *
 *     gcc -O2 -fopenmp laplace.c -o laplace && ./laplace [SIDE [ITERATIONS]]
 */
#include <stdio.h>
#include <stdlib.h>

int main(int argc, char **argv) {
    long side = argc > 1 ? atol(argv[1]) : 2048, iterations = argc > 2 ? atol(argv[2]) : 1000;
    double *from = calloc(side * side, sizeof(double)), *to = calloc(side * side, sizeof(double));
    if (side < 3 || !from || !to) return fputs("invalid grid size\n", stderr), 2;

#pragma omp parallel for schedule(static)
    for (long i = 0; i < side; i++)
        for (long j = 0; j < side; j++) from[i * side + j] = to[i * side + j] = 1 + i * j % 97;

    for (long iteration = 0; iteration < iterations; iteration++) {
#pragma omp parallel for schedule(static)
        for (long i = 1; i < side - 1; i++)
            for (long at = i * side + 1; at < (i + 1) * side - 1; at++)
                to[at] = (from[at - side] + from[at + side] + from[at - 1] + from[at + 1]) / 4;
        double *swap = from;
        from = to, to = swap;
    }

    /* A serial sum, so that the result does not depend on the number of threads. */
    double diagonal = 0;
    for (long i = 0; i < side; i++) diagonal += from[i * side + i];
    printf("mean of the diagonal: %.15g\n", diagonal / side);
    return 0;
}

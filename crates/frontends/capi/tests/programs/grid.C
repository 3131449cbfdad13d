/* Heat diffusion stencil with a barrier after each step, and partial sums that worker 0 adds up. */
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

MAIN_ENV

struct shared {
  LOCKDEC(ids)
  BARDEC(step)
  long next;
  double sums[64];
  double **now, **then;
};

struct shared *gl;
int side = 256, steps = 50, workers = 1;

void Work(void) {
  int me, i, j, k;
  LOCK(gl->ids)
  me = gl->next++;
  UNLOCK(gl->ids)
  int rows = side - 2, first = 1 + rows * me / workers, last = 1 + rows * (me + 1) / workers;
  double **a = gl->now, **b = gl->then;
  for (k = 0; k < steps; k++) {
    double **c;
    for (i = first; i < last; i++)
      for (j = 1; j < side - 1; j++)
        b[i][j] = 0.25 * (a[i - 1][j] + a[i + 1][j] + a[i][j - 1] + a[i][j + 1]);
    c = a, a = b, b = c;
    BARRIER(gl->step, workers)
  }
  gl->sums[me] = 0;
  for (i = first; i < last; i++)
    for (j = 1; j < side - 1; j++)
      gl->sums[me] += a[i][j];
  BARRIER(gl->step, workers)
}

double **plate(void) {
  double **rows = (double **)G_MALLOC(side * sizeof(double *));
  double *all = (double *)G_MALLOC((size_t)side * side * sizeof(double));
  int i, j;
  for (i = 0; i < side; i++) {
    rows[i] = all + (size_t)i * side;
    for (j = 0; j < side; j++)
      rows[i][j] = i == 0 || j == 0 ? 100.0 : (i * 37 + j * 11) % 50;
  }
  return rows;
}

int main(int argc, char **argv) {
  int i;
  double sum = 0;
  for (i = 1; i < argc; i++) {
    if (!strncmp(argv[i], "-n", 2)) side = atoi(argv[i] + 2);
    if (!strncmp(argv[i], "-s", 2)) steps = atoi(argv[i] + 2);
    if (!strncmp(argv[i], "-p", 2)) workers = atoi(argv[i] + 2);
  }
  MAIN_INITENV(,80000000)
  gl = (struct shared *)G_MALLOC(sizeof(struct shared));
  gl->next = 0;
  gl->now = plate();
  gl->then = plate();
  BARINIT(gl->step, workers)
  LOCKINIT(gl->ids)
  printf("plate of %d, %d steps\n", side, steps);
  for (i = 1; i < workers; i++) CREATE(Work)
  Work();
  WAIT_FOR_END(workers - 1)
  for (i = 0; i < workers; i++) sum += gl->sums[i];
  printf("heat %.6f\n", sum);
  MAIN_END
}

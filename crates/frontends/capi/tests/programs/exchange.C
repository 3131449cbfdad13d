/* All-to-all communication: repeatedly transforms the rows of a matrix and transposes it. */
#include <math.h>
#include <stdio.h>
#include <stdlib.h>

MAIN_ENV

long N = 128, P = 1, Rounds = 10;
double *from, *to;
BARDEC(all)
GSDEC(rows)
CONDVARDEC(unused)

void transpose(long first, long last) {
  for (long i = first; i < last; i++)
    for (long j = 0; j < N; j++) to[i * N + j] = from[j * N + i];
}

void work() {
  static LOCKDEC(number)
  static long next;
  long me, i, j, r;
  LOCK(number)
  me = next++;
  UNLOCK(number)
  long first = N * me / P, last = N * (me + 1) / P;
  for (r = 0; r < Rounds; r++) {
    for (i = first; i < last; i++) {
      double *row = from + i * N;
      for (j = 1; j < N; j++) row[j] = 0.5 * row[j] + 0.49 * sin(row[j - 1]);
    }
    BARRIER(all, P)
    transpose(first, last);
    BARRIER(all, P)
    if (me == 0) {
      double *swap = from;
      from = to;
      to = swap;
    }
    BARRIER(all, P)
  }
  /* Rows are assigned dynamically. */
  for (;;) {
    GETSUB(rows, i, N - 1, P)
    if (i < 0) break;
    to[i] = 0;
    for (j = 0; j < N; j++) to[i] += from[i * N + j];
  }
}

int main(int argc, char **argv) {
  long i;
  double sum = 0;
  if (argc > 1) P = atol(argv[1]);
  if (argc > 2) N = atol(argv[2]);
  if (argc > 3) Rounds = atol(argv[3]);
  MAIN_INITENV()
  BARINIT(all, P)
  GSINIT(rows)
  from = (double *)G_MALLOC(N * N * sizeof(double))
  ;
  to = (double *)G_MALLOC(N * N * sizeof(double));
  for (i = 0; i < N * N; i++) from[i] = (double)(i * 7919 % 1000) / 1000;
  for (i = 0; i < P - 1; i++) { CREATE(work) }
  work();
  WAIT_FOR_END(P - 1)
  for (i = 0; i < N; i++) sum += to[i] * (i % 5);
  printf("sum of %ld rows: %.9f\n", N, sum);
  MAIN_END
}

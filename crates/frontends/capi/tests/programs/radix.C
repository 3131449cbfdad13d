/* Radix sort, in which all workers write to all parts of one array. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

MAIN_ENV

#define RADIX 1024
#define BITS 10
#define MOST 64

struct global { BARDEC(bar) LOCKDEC(count) int next; long ranks[MOST][RADIX]; } *G;
int *keys[2];
int P = 1, n = 1 << 20, passes = 3;

void Sort(void) {
  int me;
  LOCK(G->count) me = G->next++; UNLOCK(G->count)
  int first = (long)n * me / P, end = (long)n * (me + 1) / P;
  for (int pass = 0; pass < passes; pass++) {
    int *from = keys[pass & 1], *to = keys[1 - (pass & 1)], shift = pass * BITS;
    long count[RADIX] = {0}, place[RADIX];
    for (int i = first; i < end; i++) count[from[i] >> shift & (RADIX - 1)]++;
    memcpy(G->ranks[me], count, sizeof count);
    BARRIER(G->bar, P)
    long sum = 0;
    for (int d = 0; d < RADIX; d++)
      for (int w = 0; w < P; w++) { if (w == me) place[d] = sum; sum += G->ranks[w][d]; }
    for (int i = first; i < end; i++) to[place[from[i] >> shift & (RADIX - 1)]++] = from[i];
    BARRIER(G->bar, P)
  }
}

int main(int argc, char **argv) {
  if (argc > 1) P = atoi(argv[1]);
  if (argc > 2) n = atoi(argv[2]);
  MAIN_INITENV(,80000000)
  G = (struct global *)G_MALLOC(sizeof *G);
  for (int i = 0; i < 2; i++) keys[i] = (int *)G_MALLOC(n * sizeof(int));
  G->next = 0;
  BARINIT(G->bar, P)
  LOCKINIT(G->count)
  unsigned seed = 5;
  for (int i = 0; i < n; i++) keys[0][i] = (seed = seed * 1103515245 + 12345) >> 2;
  for (int i = 1; i < P; i++) CREATE(Sort)
  Sort();
  WAIT_FOR_END(P - 1)
  int *sorted = keys[passes & 1], wrong = 0;
  for (int i = 1; i < n; i++) wrong += sorted[i - 1] > sorted[i];
  printf("%d keys, %d out of order, %d in the middle\n", n, wrong, sorted[n / 2]);
  MAIN_END
}

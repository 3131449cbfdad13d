/* Hundreds of megabytes of sparsely used uninitialized globals, and some initialized ones. */
#include <stdio.h>
#include <stdlib.h>

MAIN_ENV

#define SLOTS (32 << 20)
double table[SLOTS];
int marks[1 << 20] = {1, 2, 3};
static char names[64][100];
long sums[64];
int P = 1, rounds = 4;
BARDEC(all)
LOCKDEC(turn)
int next;

void go(void) {
  LOCK(turn)
  int me = next++;
  UNLOCK(turn)
  sprintf(names[me], "worker %d", me);
  for (int r = 0; r < rounds; r++) {
    for (long i = me; i < 1000; i += P) table[i * 30011 % SLOTS] += (double)(i + r);
    BARRIER(all, P)
    if (me == r % P)
      for (long i = 0; i < 1000; i++) sums[r % 64] += (long)table[i * 30011 % SLOTS] + marks[i % 8];
    BARRIER(all, P)
  }
}

int main(int argc, char **argv) {
  P = argc > 1 ? atoi(argv[1]) : 1;
  rounds = argc > 2 ? atoi(argv[2]) : 4;
  MAIN_INITENV(0)
  BARINIT(all, P)
  marks[7] = 40;
  for (int i = 1; i < P; i++) CREATE(go)
  go();
  WAIT_FOR_END(P - 1)
  long sum = 0;
  for (int i = 0; i < 64; i++) sum += sums[i];
  for (int i = 0; i < P; i++) if (!names[i][0]) puts("a name is missing");
  printf("sum %ld\n", sum);
  MAIN_END
}

/* Consecutive parallel sections with different numbers of workers, with and without the main
 * worker, and a barrier for a subset of the workers. */
#include <stdio.h>
#include <stdlib.h>

MAIN_ENV

BARDEC(bar)
BARDEC(pair)
LOCKDEC(lock)
CONDVARDEC(turn)
long P = 1, n, ids, where, sums[64], index(long);

long index(long i) { return i % 7; }

void loop() {
  long me;
  LOCK(lock) me = ids++; UNLOCK(lock)
  for (long r = 0; r < 20; r++) {
    sums[me] += index(r * n + me);
    BARRIER(bar, n)
    if (sums[(me + 1) % n] < 0) abort();
    BARRIER(bar, n)
  }
}

/* Two workers pass a barrier while the others wait for them. */
void some() {
  long me;
  LOCK(lock) me = ids++; UNLOCK(lock)
  if (me < 2 && n > 2) {
    for (long r = 0; r < 10; r++) {
      if (me == r % 2) sums[63] += r;
      BARRIER(pair, 2)
    }
    LOCK(lock) where++; CONDVARBCAST(turn) UNLOCK(lock)
  } else {
    LOCK(lock)
    while (n > 2 && where < 2) CONDVARWAIT(turn, lock)
    sums[me] += sums[63];
    UNLOCK(lock)
  }
}

/* Each worker receives its own pointer argument. */
void given(long *place) {
  *place = 2 * *place + 1;
}

int main(int argc, char **argv) {
  if (argc > 1) P = atol(argv[1]);
  MAIN_INITENV(,,)
  CONDVARINIT(turn)
  for (long round = 0; round < 4; round++) {
    /* The main worker only waits. */
    n = P > 1 ? P - 1 : 1, ids = where = 0;
    BARINIT(bar, n)
    if (P > 1) { for (long i = 0; i < n; i++) CREATE(loop) } else loop();
    WAIT_FOR_END(n)
    /* The main worker takes part. */
    n = P, ids = 0;
    BARINIT(bar, n)
    CREATE(loop, n)
    WAIT_FOR_END(n)
    ids = 0;
    BARINIT(pair, 2)
    CREATE(some, n)
    WAIT_FOR_END(n)
    for (long i = 1; i < P; i++) CREATE(given, &sums[i])
    WAIT_FOR_END(P - 1)
    printf("round %ld:", round);
    for (long i = 0; i < P; i++) printf(" %ld", sums[i]);
    printf("\n");
  }
  MAIN_END
}

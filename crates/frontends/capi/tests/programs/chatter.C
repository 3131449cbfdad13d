/* Tests output order: workers print in rotation between barriers, and while holding a lock. */
#include <stdio.h>
#include <stdlib.h>

MAIN_ENV

int P = 1, rounds = 20, next_id, said;
BARDEC(bar)
LOCKDEC(mouth)

void talk() {
  LOCK(mouth) int me = next_id++; UNLOCK(mouth)
  for (int r = 0; r < rounds; r++) {
    for (int turn = 0; turn < P; turn++) {
      if (turn == me) printf("round %d, turn %d of %d\n", r, turn, P);
      BARRIER(bar, P)
    }
    LOCK(mouth)
    printf("%d things were said\n", said++);
    UNLOCK(mouth)
    BARRIER(bar, P)
    if (me == P - 1) fputs("almost ", stdout);
    BARRIER(bar, P)
    if (me == 0) puts("done");
    BARRIER(bar, P)
  }
}

int main(int argc, char **argv) {
  if (argc > 1) P = atoi(argv[1]);
  if (argc > 2) rounds = atoi(argv[2]);
  MAIN_INITENV()
  BARINIT(bar, P)
  LOCKINIT(mouth)
  for (int i = 1; i < P; i++) CREATE(talk)
  talk();
  WAIT_FOR_END(P - 1)
  printf("end\n");
  MAIN_END
}

/* Global variables that change while all workers run, synchronized by barriers and locks, and
 * memory from malloc that other workers read. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

MAIN_ENV

static int P = 1, rounds = 100;
static int step, total, ids;
static char *message;
static double *constants;
struct grid { int width; double factor; } grid;
static LOCKDEC(lock)
static BARDEC(bar)
static long found[64];

static void Slave() {
  int me, r;
  LOCK(lock); me = ids++; UNLOCK(lock);
  for (r = 0; r < rounds; r++) {
    if (me == r % P) {
      char text[50];
      step = r;
      grid.width = r * 3;
      grid.factor = 1.0 / (r + 1);
      free(message);
      sprintf(text, "round %d", r);
      message = strdup(text);
      constants = realloc(constants, (r % 20 + 1) * 1000 * sizeof(double));
      constants[r % 20 * 1000] = r;
    }
    BARRIER(bar, P);
    if (step != r || grid.width != 3 * r || atoi(message + 6) != r || constants[r % 20 * 1000] != r)
      printf("worker %d is behind in round %d\n", me, r);
    found[me] += grid.width * (int)(grid.factor * (r + 1) + 0.5);
    LOCK(lock);
    total++;
    UNLOCK(lock);
    BARRIER(bar, P);
  }
}

int main(int argc, char *argv[]) {
  int i;
  long sum = 0;
  if (argc > 1) P = atoi(argv[1]);
  if (argc > 2) rounds = atoi(argv[2]);
  MAIN_INITENV();
  LOCKINIT(lock);
  BARINIT(bar, P);
  for (i = 1; i < P; i++) CREATE(Slave);
  Slave();
  WAIT_FOR_END(P - 1);
  for (i = 0; i < P; i++) sum += found[i];
  printf("%s, %d steps of each worker, %ld\n", message, total / P, sum / P);
  MAIN_END;
}

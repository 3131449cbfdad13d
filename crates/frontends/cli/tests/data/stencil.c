/* A five-point stencil whose duration the test controls, so that a fault always hits a running job.
 *
 *   stencil WORKERS DIR
 *
 * While DIR/slow exists, each step takes at least 50 ms. If DIR/checkpointed exists when the
 * program starts, it fails: the job must resume from a checkpoint, not start again. It deletes
 * DIR/starting after that check.
 * Without -DPLURIX, it is the serial reference. */
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

#ifdef PLURIX
#include <plurix.h>
static plurix_barrier_t all;
#define barrier() plurix_barrier(&all, 0)
#else
#define barrier()
#endif

enum { SIDE = 64, STEPS = 1500, STEPS_PER_REPORT = 10 };

static long workers;
static double (*grids)[SIDE][SIDE];
static char slow[4096], checkpointed[4096], starting[4096];

static void work(void *argument) {
  long me = (long)argument;
  long first = 1 + (SIDE - 2) * me / workers, end = 1 + (SIDE - 2) * (me + 1) / workers;
  for (long step = 1; step <= STEPS; step++) {
    double (*from)[SIDE] = grids[step % 2], (*to)[SIDE] = grids[1 - step % 2];
    for (long i = first; i < end; i++)
      for (long j = 1; j < SIDE - 1; j++)
        to[i][j] = 0.25 * (from[i - 1][j] + from[i + 1][j] + from[i][j - 1] + from[i][j + 1]);
    if (access(slow, F_OK) == 0) usleep(50000);
    barrier();
    /* The workers report in rotation, so a fenced worker has output to repeat. */
    if (step % STEPS_PER_REPORT == 0 && step / STEPS_PER_REPORT % workers == me) {
      double sum = 0;
      for (long i = 0; i < SIDE; i++)
        for (long j = 0; j < SIDE; j++) sum += to[i][j];
      printf("step %ld: %.17g\n", step, sum);
    }
  }
}

int main(int argc, char **argv) {
  if (argc != 3) return 2;
  workers = atol(argv[1]);
  snprintf(slow, sizeof slow, "%s/slow", argv[2]);
  snprintf(checkpointed, sizeof checkpointed, "%s/checkpointed", argv[2]);
  if (access(checkpointed, F_OK) == 0) {
    printf("started again although there is a checkpoint\n");
    return 1;
  }
  snprintf(starting, sizeof starting, "%s/starting", argv[2]);
  unlink(starting);
  grids = calloc(2, sizeof *grids);
  for (long i = 0; i < SIDE; i++) grids[0][i][0] = grids[1][i][0] = 100 + i;
#ifdef PLURIX
  plurix_barrier_begin(&all, workers);
  for (long worker = 1; worker < workers; worker++) plurix_create(work, (void *)worker);
  work(0);
  plurix_wait_for_all();
#else
  work(0);
#endif
  return 0;
}

/* Jacobi solver for the 2D heat equation. Usage: heat [WORKERS] [STEPS]
 *
 * By default the workers are pthreads. With -DPLURIX they are processes of a fault-tolerant job.
 * Only the macros below differ between the two builds. */
#include <stdio.h>
#include <stdlib.h>

#ifdef PLURIX
#include <plurix.h>
#define barrier_t plurix_barrier_t
#define barrier_init(barrier, count) plurix_barrier_begin(barrier, count)
#define barrier_wait(barrier) plurix_barrier(barrier, 0)
#define begin(worker) plurix_create(work, (void *)(worker))
#define join(worker) plurix_wait_for_all()
#define RESULT void
#define DONE
#else
#include <pthread.h>
#define barrier_t pthread_barrier_t
#define barrier_init(barrier, count) pthread_barrier_init(barrier, NULL, count)
#define barrier_wait(barrier) pthread_barrier_wait(barrier)
#define begin(worker) pthread_create(&threads[worker], NULL, work, (void *)(worker))
#define join(worker) pthread_join(threads[worker], NULL)
#define RESULT void *
#define DONE NULL
static pthread_t threads[64];
#endif

enum { SIDE = 600 };

static long workers = 1, steps = 3000;
static double (*now)[SIDE], (*next)[SIDE];
static double sums[64];
static barrier_t all;

static RESULT work(void *argument) {
  long me = (long)argument;
  long first = 1 + (SIDE - 2) * me / workers, end = 1 + (SIDE - 2) * (me + 1) / workers;
  double (*from)[SIDE] = now, (*to)[SIDE] = next;
  for (long step = 1; step <= steps; step++) {
    for (long i = first; i < end; i++)
      for (long j = 1; j < SIDE - 1; j++)
        to[i][j] = 0.25 * (from[i - 1][j] + from[i + 1][j] + from[i][j - 1] + from[i][j + 1]);
    double (*other)[SIDE] = from;
    from = to, to = other;
    sums[me] = 0;
    if (step % (steps / 5) == 0)
      for (long i = first; i < end; i++)
        for (long j = 1; j < SIDE - 1; j++) sums[me] += from[i][j];
    barrier_wait(&all);
    if (me == 0 && step % (steps / 5) == 0) {
      double sum = 0;
      for (long i = 0; i < workers; i++) sum += sums[i];
      printf("step %ld: %.4f degrees\n", step, sum / SIDE / SIDE);
    }
    barrier_wait(&all);
  }
  return DONE;
}

int main(int argc, char **argv) {
  if (argc > 1) workers = atol(argv[1]);
  if (argc > 2) steps = atol(argv[2]);
  now = calloc(SIDE, sizeof *now);
  next = calloc(SIDE, sizeof *next);
  for (long i = 0; i < SIDE; i++) now[i][0] = next[i][0] = now[0][i] = next[0][i] = 100;
  barrier_init(&all, workers);
  for (long worker = 1; worker < workers; worker++) begin(worker);
  work(0);
  for (long worker = 1; worker < workers; worker++) join(worker);
  return 0;
}

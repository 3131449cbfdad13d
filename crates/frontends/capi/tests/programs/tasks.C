/* A task queue. Idle workers wait on a condition variable, and tasks create further tasks. */
#include <stdio.h>
#include <stdlib.h>

struct queue {
  LOCKDEC(lock)
  CONDVARDEC(changed)
  PAUSEDEC(ready)
  long tasks[100000];
  long first, last, busy, done;
  unsigned long sum;
};

MAIN_ENV

static struct queue *q;
static int P = 1, depth = 12;

static unsigned long work(long task) {
  unsigned long x = (unsigned long)task * 2654435761u + 1;
  for (int i = 0; i < 2000; i++) x = x * 6364136223846793005ul + 1442695040888963407ul;
  return x >> 20;
}

void *Take(void *nothing) {
  (void)nothing;
  WAITPAUSE(q->ready)
  LOCK(q->lock)
  for (;;) {
    while (q->first == q->last && q->busy > 0) CONDVARWAIT(q->changed, q->lock)
    if (q->first == q->last) break;
    long task = q->tasks[q->first++];
    q->busy++;
    UNLOCK(q->lock)
    unsigned long found = work(task);
    LOCK(q->lock)
    q->sum += found;
    q->done++;
    q->busy--;
    if (task < 1 << depth) {
      q->tasks[q->last++] = 2 * task;
      q->tasks[q->last++] = 2 * task + 1;
    }
    CONDVARBCAST(q->changed)
  }
  CONDVARBCAST(q->changed)
  UNLOCK(q->lock)
  return 0;
}

int main(int argc, char **argv) {
  if (argc > 1) P = atoi(argv[1]);
  if (argc > 2) depth = atoi(argv[2]);
  MAIN_INITENV
  q = G_MALLOC(sizeof *q);
  q->first = q->last = q->busy = q->done = 0;
  q->sum = 0;
  LOCKINIT(q->lock)
  CONDVARINIT(q->changed)
  PAUSEINIT(q->ready)
  for (int i = 1; i < P; i++) CREATE(Take)
  q->tasks[q->last++] = 1;
  SETPAUSE(q->ready)
  Take(0);
  WAIT_FOR_END(P - 1)
  printf("%ld tasks, sum %lu\n", q->done, q->sum);
  return 0;
}

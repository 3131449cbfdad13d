/* Measures checkpoint overhead and recovery time.
 * Usage: checkpoints WORKERS PAGES ROUNDS MILLIONS [NOTE]
 *
 * In each round, the workers write 1% of the pages, read their share of a large array, and run
 * MILLIONS million loop iterations. The first rounds are not timed, because the first checkpoint
 * contains all pages. If NOTE names a file that does not exist, one worker is killed once, and the
 * program prints the time until all workers have resumed. */
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

MAIN_ENV

#define PAGE 512

struct global { BARDEC(bar) LOCKDEC(count) int next; unsigned long sums[64], again[64], begun, end; } *G;
long *memory;
long P = 1, pages = 25600, rounds = 40, millions = 80;
char *note;

/* Memory is rolled back, so the time of the failure is stored in a symbolic link. Only the first
 * attempt to create the link succeeds. */
void die_once(void) {
  unsigned long now;
  char text[32];
  CLOCK(now)
  snprintf(text, sizeof text, "%lu", now);
  if (symlink(text, note) == 0) raise(SIGKILL);
}

double seconds_after_death(void) {
  char text[32] = "";
  unsigned long last = 0;
  if (readlink(note, text, sizeof text - 1) < 0) abort();
  for (int i = 0; i < P; i++) if (G->again[i] > last) last = G->again[i];
  return (last - strtoul(text, 0, 10)) / 1e6;
}

void work(void) {
  LOCK(G->count)
  int me = G->next++;
  UNLOCK(G->count)
  long first = pages * me / P, end = pages * (me + 1) / P;
  unsigned long sum = 0;
  pid_t process = getpid();
  for (int r = 0; r < rounds; r++) {
    if (me == 0 && r == rounds / 3) CLOCK(G->begun)
    for (long page = first + r % 100; page < end; page += 100) memory[page * PAGE + r % PAGE] += page + r;
    for (long i = first * PAGE; i < end * PAGE; i++) sum += memory[i];
    /* A dependency chain, whose duration does not depend on cache contention. */
    for (long step = 0; step < millions * 1000000; step++) sum = sum * 6364136223846793005ul + 1;
    if (note && me == P - 1 && r == 2 * rounds / 3) die_once();
    BARRIER(G->bar, P)
    if (process != getpid()) {
      process = getpid();
      CLOCK(G->again[me])
    }
  }
  G->sums[me] = sum;
  if (me == 0) CLOCK(G->end)
}

int main(int argc, char **argv) {
  if (argc > 1) P = atoi(argv[1]);
  if (argc > 2) pages = atol(argv[2]);
  if (argc > 3) rounds = atol(argv[3]);
  if (argc > 4) millions = atol(argv[4]);
  if (argc > 5) note = argv[5];
  MAIN_INITENV()
  G = (struct global *)G_MALLOC(sizeof *G);
  memory = (long *)G_MALLOC(pages * PAGE * sizeof *memory);
  BARINIT(G->bar, P)
  LOCKINIT(G->count)
  G->next = 0;
  for (long i = 0; i < pages * PAGE; i++) memory[i] = i % 1000;
  for (int i = 1; i < P; i++) CREATE(work)
  work();
  WAIT_FOR_END(P - 1)
  unsigned long sum = 0;
  for (int i = 0; i < P; i++) sum += G->sums[i];
  double round = (G->end - G->begun) / 1e6 / (rounds - rounds / 3);
  printf("%ld pages, %ld rounds, sum %lu, seconds %.6f\n", pages, rounds, sum, note ? seconds_after_death() : round);
  MAIN_END
}

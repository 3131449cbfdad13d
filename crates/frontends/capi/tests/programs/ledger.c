/* Tests that transactions survive a rollback. Worker 0 counts rounds in the heap. Worker 1 is
 * killed once, which a marker directory records. After the rollback, worker 0 counts some rounds
 * again, but no committed count is lost. */
#include <plurix.h>
#include <signal.h>
#include <stdio.h>
#include <sys/stat.h>
#include <unistd.h>

enum { ROUNDS = 1500 };

static plurix_barrier_t all;
static const char *mark;

static int add_one(void *counter) {
  ++*(long *)counter;
  return 0;
}

static void work(void *argument) {
  long me = (long)argument, counted = 0;
  plurix_station *station = NULL;
  plurix_range root = {0, 0, NULL};
  if (me == 0 && (plurix_join(NULL, &station) || plurix_root(station, "rounds", sizeof counted, &root))) puts("no heap");
  for (int i = 0; i < ROUNDS; i++) {
    root.bytes = &counted;
    if (me == 0 && plurix_atomically(station, &root, 1, add_one, &counted)) puts("not counted");
    if (me == 1 && i == ROUNDS / 2 && mkdir(mark, 0700) == 0) kill(getpid(), SIGKILL);
    plurix_barrier(&all, 0);
  }
  if (me == 0) printf("%s rounds\n", counted >= ROUNDS ? "all" : "not all");
  if (me == 0) plurix_leave(station);
}

int main(int count, char **arguments) {
  if (count < 2) return 1;
  mark = arguments[1];
  plurix_barrier_begin(&all, plurix_workers());
  for (long i = 1; i < plurix_workers(); i++) plurix_create(work, (void *)i);
  work(0);
  plurix_wait_for_all();
  return 0;
}

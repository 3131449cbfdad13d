/* A team program whose only state is a counter in each worker's private memory.
 *
 * Usage: team FAULT DIR. In phase 5, the last worker injects the fault, unless DIR/fault exists.
 * Each worker appends the first phase that it runs after a restore to DIR/starts. */
#include <fcntl.h>
#include <plurix.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { FAULT_PHASE = 5, LAST_PHASE = 8 };

typedef struct {
  uint64_t sum, next_phase;
  int has_started;
} counter;

static const char *fault;

static int injects(plurix_worker *worker, const char *name) {
  int is_last = plurix_worker_index(worker) == plurix_worker_count(worker) - 1;
  return is_last && strcmp(fault, name) == 0 && access("fault", F_OK) != 0;
}

static void setup(void *argument, size_t workers, size_t *region_bytes) {
  (void)argument;
  region_bytes[0] = workers * 8;
}

static int restore(plurix_worker *worker, void *argument, void **state) {
  (void)argument;
  counter *c = *state = calloc(1, sizeof *c);
  if (injects(worker, "restore")) return 42;
  return plurix_read(worker, 0, plurix_worker_index(worker) * 8, &c->sum, 8);
}

static int save(plurix_worker *worker, void *state) {
  counter *c = state;
  size_t offset = plurix_worker_index(worker) * 8;
  if (injects(worker, "save") && c->next_phase > 2) {
    plurix_write(worker, 0, offset, "garbage", 8);
    return plurix_fail(worker, "the device is busy");
  }
  return plurix_write(worker, 0, offset, &c->sum, 8);
}

static int phase(plurix_worker *worker, void *state, uint64_t number) {
  counter *c = state;
  int flags = O_WRONLY | O_APPEND | O_CREAT;
  if (!c->has_started) dprintf(open("starts", flags, 0600), "%d", (int)number);
  c->has_started = 1;
  c->sum = 3 * c->sum + number + plurix_worker_index(worker);
  c->next_phase = number + 1;
  /* This exceeds the checkpoint interval. After the barrier, all workers are ahead. */
  usleep(15000);
  if (plurix_barrier(worker)) return 1;
  if (number == FAULT_PHASE) {
    /* The error must not get lost, although the result is ignored. */
    if (injects(worker, "bounds")) plurix_read(worker, 1, 0, &c->sum, 8);
    int is_lost = injects(worker, "lost");
    int is_killed = injects(worker, "kill") || injects(worker, "save");
    if (is_lost || is_killed) creat("fault", 0600);
    if (is_lost) return plurix_state_lost(worker, "the driver was reset");
    if (is_killed) raise(SIGKILL);
  }
  if (plurix_worker_index(worker) == 0) printf("phase %d\n", (int)number);
  if (number < LAST_PHASE) return 0;
  uint64_t sums[2];
  if (save(worker, c) || plurix_barrier(worker) || plurix_read(worker, 0, 0, sums, 16)) return 1;
  if (plurix_worker_index(worker) == 0) printf("sums %d %d\n", (int)sums[0], (int)sums[1]);
  return plurix_finish(worker);
}

int main(int argc, char **argv) {
  if (argc != 3 || chdir(argv[2]) != 0) return 2;
  fault = argv[1];
  puts("before");
  plurix_program program = {
      .setup = setup, .restore = restore, .phase = phase, .save = save, .release = free};
  if (plurix_launch(&program) != PLURIX_OK) return 1;
  puts("after");
  return 0;
}

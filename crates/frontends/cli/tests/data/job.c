/* Jobs for the tests of job supervision. The first argument selects one. */
#include <plurix.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

static char **arguments;
static plurix_barrier_t barrier;
static plurix_lock_t locks[5000];
static int is_released;

static void meet(void) { plurix_barrier(&barrier, plurix_workers()); }

/* Passes barriers for long enough that checkpoints are taken. */
static void take_checkpoints(int rounds) {
  for (int round = 0; round < rounds; round++) {
    usleep(2000);
    meet();
  }
}

/* count FILE: prints consecutive numbers until FILE exists, and then "end". */
static void count(void *unused) {
  for (int number = 0;; number++) {
    if (plurix_worker() == 0) printf("%d\n", number);
    usleep(5000);
    if (plurix_most(access(arguments[2], F_OK) == 0)) break;
  }
  if (plurix_worker() == 0) printf("end\n");
}

/* locks N MARK: worker 0 holds N locks across checkpoints, and is killed once. Worker 1 must not
 * get the last lock before it is released. */
static void hold_locks(void *unused) {
  int held = atoi(arguments[2]);
  if (plurix_worker() == 0)
    for (int at = 0; at < held; at++) plurix_lock(&locks[at]);
  take_checkpoints(100);
  if (plurix_worker() == 0) {
    if (unlink(arguments[3]) == 0) raise(SIGKILL);
    usleep(200000);
    is_released = 1;
    for (int at = 0; at < held; at++) plurix_unlock(&locks[at]);
  } else {
    plurix_lock(&locks[held - 1]);
    printf("released %d\n", is_released);
    plurix_unlock(&locks[held - 1]);
  }
}

/* fill KIB: checks that new memory is zero, and fills it. */
static int fill(void) {
  size_t bytes = atol(arguments[2]) << 10;
  volatile char *memory = plurix_alloc(bytes);
  for (size_t at = 0; at < bytes; at += 512) {
    if (memory[at]) return 1;
    memory[at] = 1 + at / 4096 % 251;
  }
  printf("filled\n");
  take_checkpoints(10);
  printf("%s\n", arguments[3]);
  return 0;
}

int main(int argc, char **argv) {
  arguments = argv;
  plurix_barrier_begin(&barrier, plurix_workers());
  if (!strcmp(argv[1], "crash")) raise(SIGSEGV);
  if (!strcmp(argv[1], "fill")) return fill();
  void (*work)(void *) = strcmp(argv[1], "count") ? hold_locks : count;
  for (int worker = 1; worker < plurix_workers(); worker++) plurix_create(work, NULL);
  work(NULL);
  plurix_wait_for_all();
  return 0;
}

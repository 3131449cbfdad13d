/* Bank transfers with the worker and transaction APIs of plurix.h. The total must not change. */
#include <plurix.h>
#include <stdio.h>
#include <stdlib.h>

enum { ACCOUNTS = 16, MOVES = 200 };

struct move { long *from, *to, amount; };

static plurix_lock_t lock;
static long moved, *counts;

static int step(void *argument) {
  struct move *move = argument;
  if (*move->from < move->amount) return 1;
  *move->from -= move->amount;
  *move->to += move->amount;
  return 0;
}

static int give(void *argument) {
  long *accounts = argument;
  if (accounts[0]) return 1;
  for (int i = 0; i < ACCOUNTS; i++) accounts[i] = 100;
  return 0;
}

/* A read-only transaction. */
static int look(void *nothing) {
  (void)nothing;
  return 0;
}

static void check(int code, const char *what) {
  if (code && code != PLURIX_ABORTED) {
    printf("%s: %s\n", what, plurix_error_text(code));
    exit(1);
  }
}

static void work(void *argument) {
  long me = (long)argument, done = 0;
  plurix_station *station;
  plurix_range root;
  check(plurix_join(NULL, &station), "join");
  check(plurix_root(station, "accounts", ACCOUNTS * sizeof(long), &root), "root");
  for (long i = 0; i < MOVES; i++) {
    long from = 0, to = 0;
    plurix_range both[2] = {
      {root.offset + (i * 7 + me) % ACCOUNTS * sizeof(long), sizeof(long), &from},
      {root.offset + (i * 5 + 3) % ACCOUNTS * sizeof(long), sizeof(long), &to},
    };
    struct move move = {&from, &to, 1 + i % 9};
    if (both[0].offset == both[1].offset) continue;
    int code = plurix_atomically(station, both, 2, step, &move);
    check(code, "move");
    done += code == 0;
  }
  plurix_lock(&lock);
  moved += done;
  counts[me]++;
  plurix_unlock(&lock);
  plurix_leave(station);
  double all = plurix_sum(1);
  if (me == 0) printf("%.0f of %d workers\n", all, plurix_workers());
}

int main(void) {
  long accounts[ACCOUNTS], sum = 0;
  plurix_station *station;
  plurix_range root;
  check(plurix_join(NULL, &station), "join");
  check(plurix_root(station, "accounts", sizeof accounts, &root), "root");
  root.bytes = accounts;
  check(plurix_atomically(station, &root, 1, give, accounts), "give");
  if (plurix_root(station, "accounts", 8, &root) != PLURIX_OTHER_LENGTH) puts("another length is taken");
  check(plurix_root(station, "accounts", sizeof accounts, &root), "root");
  counts = plurix_alloc(64 * sizeof *counts);
  for (long i = 1; i < plurix_workers(); i++) plurix_create(work, (void *)i);
  work(0);
  plurix_wait_for_all();
  root.bytes = accounts;
  check(plurix_atomically(station, &root, 1, look, NULL), "look");
  for (int i = 0; i < ACCOUNTS; i++) sum += accounts[i];
  printf("%ld in all accounts%s\n", sum, moved > 0 ? "" : ", and nothing was moved");
  plurix_leave(station);
  return 0;
}

/* Checks the error codes of plurix.h, and that an aborted transaction changes nothing. */
#include <assert.h>
#include <plurix.h>

static int change_and_abort(void *value) {
  *(long *)value = 7;
  return 1;
}

static int read_only(void *unused) {
  (void)unused;
  return 0;
}

static int finish(plurix_worker *worker, void *state, uint64_t number) {
  (void)state, (void)number;
  return plurix_finish(worker);
}

int main(void) {
  /* This program uses the shared library, which cannot run a team. */
  assert(plurix_launch(&(plurix_program){.phase = finish}) == PLURIX_BAD_ARGUMENT);
  long value = 1;
  plurix_station *station;
  plurix_range root;
  assert(plurix_join("no address", &station) == PLURIX_BAD_ARGUMENT);
  assert(plurix_join(NULL, &station) == PLURIX_OK);
  assert(plurix_root(station, "value", sizeof value, &root) == PLURIX_OK);
  assert(plurix_root(station, "value", 1, &root) == PLURIX_OTHER_LENGTH);
  root.bytes = &value;
  assert(plurix_atomically(station, &root, 1, change_and_abort, &value) == PLURIX_ABORTED);
  assert(plurix_atomically(station, &root, 1, read_only, NULL) == PLURIX_OK && value == 0);
  plurix_leave(station);
  assert(plurix_atomically(station, &root, 1, read_only, NULL) == PLURIX_BAD_ARGUMENT);
  return 0;
}

/* Increments a persistent counter COUNT times, and prints its value: counter [COUNT]
 * $PLURIX_JOIN is the address of the page server. Any number of copies can run concurrently. */
#include <plurix.h>
#include <stdio.h>
#include <stdlib.h>

static void check(int code) {
  if (code == PLURIX_OK) return;
  fprintf(stderr, "error: %s\n", plurix_error_text(code));
  exit(1);
}

/* Runs again after a conflict, with the latest value in the buffer. */
static int increment(void *value) {
  ++*(long *)value;
  return 0;
}

int main(int argc, char **argv) {
  long count = argc > 1 ? atol(argv[1]) : 1, value = 0;
  plurix_station *station;
  plurix_range counter;
  check(plurix_join(NULL, &station));
  check(plurix_root(station, "counter", sizeof value, &counter));
  counter.bytes = &value;
  for (long i = 0; i < count; i++)
    check(plurix_atomically(station, &counter, 1, increment, &value));
  printf("%ld\n", value);
  plurix_leave(station);
  return 0;
}

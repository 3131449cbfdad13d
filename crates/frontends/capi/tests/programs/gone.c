/* A deleted file stays readable only for the worker that opened it. Every read by another worker
 * must return end of file. */
#include <plurix.h>

#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

static char name[] = "/tmp/plurix-gone-XXXXXX";
static FILE *file;
static long found;

static void look(void *nothing) {
  (void)nothing;
  for (int i = 0; i < 5000; i++) found += fgetc(file) != EOF;
}

int main(void) {
  int descriptor = mkstemp(name);
  if (descriptor < 0 || write(descriptor, "text", 4) != 4) return 1;
  file = fopen(name, "r");
  remove(name);
  plurix_create(look, NULL);
  plurix_wait_for_all();
  printf("%ld letters found\n", found);
  return 0;
}

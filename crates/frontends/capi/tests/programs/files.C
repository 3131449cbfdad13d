/* Tests shared files. Workers append to a stream that main opened, and read from a file descriptor
 * into shared memory. Also uses ctype.h and errno. */
#include <ctype.h>
#include <errno.h>
#include <fcntl.h>
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <sys/stat.h>

MAIN_ENV

#define LINE 8

struct global { BARDEC(bar) LOCKDEC(lock) int next, written; struct rusage used; struct stat found; char text[40000]; } *G;
FILE *list, *numbers;
int P = 1, rounds = 10, descriptor;
char name[64], other[64];

void work(void) {
  LOCK(G->lock)
  int me = G->next++;
  if (me == 0) fprintf(list, "worker 0\n");
  UNLOCK(G->lock)
  long sum = 0, letters = 0, errors = 0;
  for (int r = 0; r < rounds; r++) {
    BARRIER(G->bar, P)
    if (r % P == me) {
      int value;
      if (fscanf(numbers, "%d", &value) == 1) fprintf(list, "%d: %d\n", r, value);
      if (write(descriptor, G->text + r * LINE % 30000, LINE) != LINE) printf("round %d is not written\n", r);
    }
    for (const char *at = "Some Text 17"; *at; at++) letters += isalpha(*at) != 0;
    errno = 0;
    sum += (long)sqrt(-1.0 - r) != 0;
    errors += errno == EDOM;
  }
  BARRIER(G->bar, P)
  if (letters != 8L * rounds || errors != rounds) printf("worker %d: %ld letters, %ld errors\n", me, letters, errors);
}

int main(int argc, char **argv) {
  if (argc > 1) P = atoi(argv[1]);
  if (argc > 2) rounds = atoi(argv[2]);
  MAIN_INITENV()
  G = (struct global *)G_MALLOC(sizeof *G);
  BARINIT(G->bar, P)
  LOCKINIT(G->lock)
  G->next = 0;
  for (int i = 0; i < 5000; i++) snprintf(G->text + i * LINE, LINE + 1, "%7d\n", i);
  sprintf(name, "files.%d", P), sprintf(other, "files.%d.numbers", P);
  FILE *made = fopen(other, "w");
  for (int i = 0; i < rounds; i++) fprintf(made, "%d\n", i * i % 1000);
  fclose(made);
  numbers = fopen(other, "r");
  list = fopen(name, "w");
  fprintf(list, "%d rounds\n", rounds);
  strcat(other, ".text");
  descriptor = open(other, O_RDWR | O_CREAT | O_TRUNC | O_APPEND, 0644);
  for (int i = 1; i < P; i++) CREATE(work)
  work();
  WAIT_FOR_END(P - 1)
  fclose(list), fclose(numbers);
  lseek(descriptor, 0, SEEK_SET);
  long bytes = read(descriptor, G->text, sizeof G->text), sum = 0;
  close(descriptor);
  for (long i = 0; i < bytes; i++) sum += G->text[i] * (i % 100);
  if (stat(other, &G->found) || getrusage(RUSAGE_SELF, &G->used)) puts("the system does not answer");
  printf("%ld bytes of %ld, sum %ld\n", bytes, (long)G->found.st_size, sum);
  list = fopen(name, "r");
  int lines = 0, c;
  for (sum = 0; (c = getc_unlocked(list)) != EOF; sum += c * (lines + 1)) lines += c == '\n';
  printf("%d lines, sum %ld\n", lines, sum);
  MAIN_END
}

/* Tests the large-file (64-bit offset) functions, with paths, buffers and results in pages that
 * another worker has just written. */
#define _FILE_OFFSET_BITS 64
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/statfs.h>

MAIN_ENV

#define BYTES 20000

struct global {
  BARDEC(bar) LOCKDEC(lock) int next;
  char name[4096], text[BYTES], mode[4096];
  struct stat found[4];
  struct statfs disk[2];
  fpos_t place;
} *G;
int P = 1, rounds = 5;
long bytes, wrong;

void write_all(int round) {
  sprintf(G->name, "offsets.%d", P);
  strcpy(G->mode, "r+");
  for (int i = 0; i < BYTES; i++) G->text[i] = 'a' + (i + round) % 26;
  memset(G->found, 0, sizeof G->found), memset(G->disk, 0, sizeof G->disk), memset(&G->place, 0, sizeof G->place);
}

void use_file(int round) {
  int file = open(G->name, O_RDWR | O_CREAT | O_TRUNC, 0644);
  bytes += pwrite(file, G->text, BYTES, 5);
  bytes += pread(file, G->text, BYTES, 6 + round % 10);
  wrong += fstat(file, &G->found[0]) != 0 || stat(G->name, &G->found[1]) != 0 || lstat(G->name, &G->found[2]) != 0;
  wrong += fstatat(AT_FDCWD, G->name, &G->found[3], 0) != 0 || statfs(G->name, &G->disk[0]) != 0 || fstatfs(file, &G->disk[1]) != 0;
  wrong += close(file) != 0 || truncate(G->name, BYTES / 2) != 0;
  for (int i = 0; i < 4; i++) wrong += G->found[i].st_size != BYTES + 5;
  FILE *again = fopen(G->name, G->mode);
  wrong += fseeko(again, 100, SEEK_SET) != 0 || fgetpos(again, &G->place) != 0;
  int first = getc(again);
  wrong += ftello(again) != 101 || fsetpos(again, &G->place) != 0 || getc(again) != first;
  fseeko(again, 0, SEEK_END);
  bytes += ftello(again) + first;
  fclose(again);
}

void work(void) {
  LOCK(G->lock)
  int me = G->next++;
  UNLOCK(G->lock)
  for (int r = 0; r < rounds; r++) {
    if ((r + 1) % P == me) write_all(r);
    BARRIER(G->bar, P)
    if (r % P == me) use_file(r);
    BARRIER(G->bar, P)
  }
}

int main(int argc, char **argv) {
  if (argc > 1) P = atoi(argv[1]);
  if (argc > 2) rounds = atoi(argv[2]);
  MAIN_INITENV()
  G = (struct global *)G_MALLOC(sizeof *G);
  BARINIT(G->bar, P)
  LOCKINIT(G->lock)
  G->next = 0;
  for (int i = 1; i < P; i++) CREATE(work)
  work();
  WAIT_FOR_END(P - 1)
  printf("%ld bytes, %ld wrong\n", bytes, wrong);
  MAIN_END
}

/* Reads parameters from standard input and data from a file, and writes to a file that stays open
 * for the whole run. */
#include <stdio.h>
#include <stdlib.h>

MAIN_ENV

FILE *log_file;
FILE *out;
static int count, P = 1, rounds;
static double *values;
static double parts[64];
BARDEC(all)
LOCKDEC(ids)
static int id;

void go() {
  LOCK(ids) int me = id++; UNLOCK(ids)
  for (int r = 0; r < rounds; r++) {
    parts[me] = 0;
    for (int i = me; i < count; i += P) parts[me] += (values[i] = values[i] * 0.5 + r);
    BARRIER(all, P)
    if (me == 0) {
      double sum = 0;
      for (int i = 0; i < P; i++) sum += parts[i];
      fprintf(log_file, "round %d: %.6f\n", r, sum);
    }
    BARRIER(all, P)
  }
}

int main(int argc, char **argv) {
  char name[200], line[200];
  out = stdout;
  if (argc > 1) P = atoi(argv[1]);
  MAIN_INITENV()
  if (scanf("%199s %d", name, &rounds) != 2) { fprintf(stderr, "no parameters\n"); return 1; }
  FILE *in = fopen(name, "r");
  if (!in) { perror(name); return 1; }
  if (!fgets(line, sizeof line, in)) return 1;
  count = atoi(line);
  values = (double *)G_MALLOC(count * sizeof(double));
  for (int i = 0; i < count; i++) if (fscanf(in, "%lf", &values[i]) != 1) return 1;
  fclose(in);
  log_file = fopen(argc > 2 ? argv[2] : "log.txt", "w");
  if (!log_file) { perror("log"); return 1; }
  fprintf(out, "%d values from %s", count, name);
  fputs("\n", out);
  BARINIT(all, P)
  for (int i = 1; i < P; i++) CREATE(go)
  go();
  WAIT_FOR_END(P - 1)
  fclose(log_file);
  in = fopen(argc > 2 ? argv[2] : "log.txt", "r");
  int lines = 0;
  while (fgets(line, sizeof line, in)) lines++;
  fprintf(out, "%d lines, the last one: %s", lines, line);
  MAIN_END
}

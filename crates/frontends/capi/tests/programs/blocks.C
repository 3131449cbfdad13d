/* Blocked dense matrix factorization, with a separate allocation for each block. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

MAIN_ENV

int n = 256, size = 16, P = 1, blocks;
double ***a;
struct { BARDEC(start) LOCKDEC(id) long id_next; } *Global;

int owner(int i, int j) { return (i + j) % P; }

void diagonal(double *d) {
  for (int k = 0; k < size; k++)
    for (int i = k + 1; i < size; i++) {
      d[i * size + k] /= d[k * size + k];
      for (int j = k + 1; j < size; j++) d[i * size + j] -= d[i * size + k] * d[k * size + j];
    }
}

void right(double *b, double *d) {
  for (int k = 0; k < size; k++)
    for (int i = k + 1; i < size; i++)
      for (int j = 0; j < size; j++) b[i * size + j] -= d[i * size + k] * b[k * size + j];
}

void below(double *b, double *d) {
  for (int i = 0; i < size; i++)
    for (int k = 0; k < size; k++) {
      b[i * size + k] /= d[k * size + k];
      for (int j = k + 1; j < size; j++) b[i * size + j] -= b[i * size + k] * d[k * size + j];
    }
}

void inner(double *c, double *l, double *u) {
  for (int i = 0; i < size; i++)
    for (int k = 0; k < size; k++) {
      double f = l[i * size + k];
      for (int j = 0; j < size; j++) c[i * size + j] -= f * u[k * size + j];
    }
}

void SlaveStart() {
  long MyNum;
  LOCK(Global->id)
    MyNum = Global->id_next++;
  UNLOCK(Global->id)
  /* First-touch placement: each worker initializes its own blocks. */
  for (int i = 0; i < blocks; i++)
    for (int j = 0; j < blocks; j++)
      if (owner(i, j) == MyNum)
        for (int x = 0; x < size * size; x++)
          a[i][j][x] = (i == j && x / size == x % size ? 10.0 * n : 0) + (double)((i * 31 + j * 17 + x) % 97) / 97;
  BARRIER(Global->start, P)
  for (int k = 0; k < blocks; k++) {
    if (owner(k, k) == MyNum) diagonal(a[k][k]);
    BARRIER(Global->start, P)
    for (int i = k + 1; i < blocks; i++) {
      if (owner(i, k) == MyNum) below(a[i][k], a[k][k]);
      if (owner(k, i) == MyNum) right(a[k][i], a[k][k]);
    }
    BARRIER(Global->start, P)
    for (int i = k + 1; i < blocks; i++)
      for (int j = k + 1; j < blocks; j++)
        if (owner(i, j) == MyNum) inner(a[i][j], a[i][k], a[k][j]);
  }
  BARRIER(Global->start, P)
}

int main(int argc, char *argv[]) {
  int c;
  while ((c = getopt(argc, argv, "n:p:b:")) != -1) switch (c) {
    case 'n': n = atoi(optarg); break;
    case 'p': P = atoi(optarg); break;
    case 'b': size = atoi(optarg); break;
    }
  MAIN_INITENV(,150000000)
  blocks = n / size;
  a = (double ***)G_MALLOC(blocks * sizeof(double **));
  for (int i = 0; i < blocks; i++) {
    a[i] = (double **)G_MALLOC(blocks * sizeof(double *));
    for (int j = 0; j < blocks; j++) a[i][j] = (double *)G_MALLOC(size * size * sizeof(double));
  }
  Global = G_MALLOC(sizeof *Global);
  Global->id_next = 0;
  BARINIT(Global->start, P);
  LOCKINIT(Global->id);
  CREATE(SlaveStart, P);
  WAIT_FOR_END(P);
  double sum = 0;
  for (int i = 0; i < blocks; i++)
    for (int j = 0; j < blocks; j++)
      for (int x = 0; x < size * size; x++) sum += a[i][j][x] * ((x + i + j) % 7);
  printf("%d blocks of %d: %.9e\n", blocks * blocks, size, sum);
  MAIN_END;
}

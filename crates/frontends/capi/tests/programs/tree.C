/* Inserts points into a tree with one lock per cell. Every worker then reads the whole tree. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

MAIN_ENV

#define LOCKS 2048
typedef struct cell { struct cell *sub[4]; int point, number; double x, y, half; long below; } cell;
typedef struct { long made, visited; double force; cell *free; int left; char pad[40]; } local;

local Local[64];
double *X, *Y;
cell *root;
struct global { ALOCKDEC(locks, LOCKS) LOCKDEC(count) BARDEC(bar) long next; } *G;
int points = 4000, rounds = 3, P = 1;

cell *make(int me, double x, double y, double half) {
  local *l = &Local[me];
  if (l->left == 0) l->free = (cell *)G_MALLOC(256 * sizeof(cell)), l->left = 256;
  cell *c = l->free++;
  l->left--;
  memset(c, 0, sizeof *c);
  c->point = -1, c->x = x, c->y = y, c->half = half;
  c->number = (int)(l->made++ * P + me) % LOCKS;
  return c;
}

int side(cell *c, int p) { return (X[p] >= c->x) + 2 * (Y[p] >= c->y); }

cell *deeper(int me, cell *c, int which) {
  double h = c->half / 2;
  return make(me, c->x + (which & 1 ? h : -h), c->y + (which & 2 ? h : -h), h);
}

void insert(int me, int p) {
  cell *c = root;
  for (;;) {
    int which = side(c, p);
    ALOCK(G->locks, c->number)
    cell *next = c->sub[which];
    if (!next) {
      next = deeper(me, c, which);
      next->point = p;
      c->sub[which] = next;
      AULOCK(G->locks, c->number)
      return;
    }
    if (next->point >= 0) { /* Insert an inner cell above an occupied leaf. */
      cell *between = deeper(me, c, which);
      int old = next->point, place = side(between, old);
      cell *leaf = deeper(me, between, place);
      leaf->point = old;
      between->sub[place] = leaf;
      c->sub[which] = next = between;
    }
    AULOCK(G->locks, c->number)
    c = next;
  }
}

long count(cell *c) {
  if (c->point >= 0) return 1;
  c->below = 0;
  for (int i = 0; i < 4; i++) if (c->sub[i]) c->below += count(c->sub[i]);
  return c->below;
}

double pull(int me, cell *c, int p) {
  double dx = c->x - X[p], dy = c->y - Y[p], d = dx * dx + dy * dy + 1e-3;
  Local[me].visited++;
  if (c->point >= 0 || c->half * c->half < 0.1 * d) return (c->point >= 0 ? 1 : c->below) / d;
  double f = 0;
  for (int i = 0; i < 4; i++) if (c->sub[i]) f += pull(me, c->sub[i], p);
  return f;
}

void SlaveStart() {
  int me;
  LOCK(G->count) me = G->next++; UNLOCK(G->count)
  for (int r = 0; r < rounds; r++) {
    if (me == 0) root = make(0, 0.5, 0.5, 0.5);
    BARRIER(G->bar, P)
    for (int p = me; p < points; p += P) insert(me, p);
    BARRIER(G->bar, P)
    if (me == 0) count(root);
    BARRIER(G->bar, P)
    for (int p = points * me / P; p < points * (me + 1) / P; p++) Local[me].force += pull(me, root, p);
    BARRIER(G->bar, P)
    for (int p = points * me / P; p < points * (me + 1) / P; p++) X[p] = X[p] * 0.99 + 0.005;
    BARRIER(G->bar, P)
  }
}

int main(int argc, char **argv) {
  if (argc > 1) P = atoi(argv[1]);
  if (argc > 2) points = atoi(argv[2]);
  if (argc > 3) rounds = atoi(argv[3]);
  MAIN_INITENV(,,)
  G = (struct global *)G_MALLOC(sizeof(struct global));
  G->next = 0;
  BARINIT(G->bar, P)
  LOCKINIT(G->count)
  ALOCKINIT(G->locks, LOCKS)
  X = (double *)G_MALLOC(points * sizeof(double));
  Y = (double *)G_MALLOC(points * sizeof(double));
  unsigned long s = 1;
  for (int i = 0; i < points; i++) {
    s = s * 6364136223846793005ul + 1442695040888963407ul;
    X[i] = (s >> 33) / 2147483648.0;
    s = s * 6364136223846793005ul + 1442695040888963407ul;
    Y[i] = (s >> 33) / 2147483648.0;
  }
  for (int i = 1; i < P; i++) CREATE(SlaveStart)
  SlaveStart();
  WAIT_FOR_END(P - 1)
  long visited = 0;
  double force = 0;
  for (int i = 0; i < P; i++) visited += Local[i].visited, force += Local[i].force;
  printf("%ld points in the tree, %ld visits, force %.2f\n", root->below, visited, force);
  MAIN_END
}

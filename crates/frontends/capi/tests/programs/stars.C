/* N-body simulation on a tree that all workers build, with one lock per cell. Masses are summed
 * bottom-up: each worker handles the cells that it created, and spins on those of other workers. */
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

MAIN_ENV

#define LOCKS 2048
#define WORKERS 64
#define LEAF 8
#define EACH(d) for (int d = 0; d < 3; d++)

typedef struct star { double mass, at[3], speed[3], force[3]; int looks; } star;
typedef enum { CELL, LEAVES, GONE } kind;
typedef struct node {
  kind kind;
  int lock, count;
  volatile int summed;
  double mass, at[3], middle[3], half;
  struct node *sub[8];
  star *stars[LEAF];
} node;
typedef struct local { node *pool; long used; char pad[48]; } local;

struct global { BARDEC(bar) LOCKDEC(count) ALOCKDEC(cells, LOCKS) node *root; int next; } *G;
local *Local;
star *Stars;
int P = 1, number = 2000, steps = 3;

node *make(int me, kind kind, const double *middle, double half) {
  local *l = &Local[me];
  if (l->used == 2 * number) fprintf(stderr, "too many cells\n"), exit(1);
  node *n = &l->pool[l->used++];
  memset(n, 0, sizeof *n);
  n->kind = kind, n->half = half, n->lock = (l->used * 7 + me) % LOCKS;
  memcpy(n->middle, middle, sizeof n->middle);
  return n;
}

node *below(int me, kind kind, node *n, int which) {
  double middle[3];
  EACH(d) middle[d] = n->middle[d] + (which >> d & 1 ? n->half : -n->half) / 2;
  return make(me, kind, middle, n->half / 2);
}

int side(node *n, star *s) {
  return (s->at[0] >= n->middle[0]) | (s->at[1] >= n->middle[1]) << 1 | (s->at[2] >= n->middle[2]) << 2;
}

void insert(int me, star *s) {
  node *n = G->root;
  for (;;) {
    int which = side(n, s);
    ALOCK(G->cells, n->lock)
    node *next = n->sub[which];
    if (!next) next = n->sub[which] = below(me, LEAVES, n, which);
    if (next->kind == LEAVES && next->count < LEAF) {
      next->stars[next->count++] = s;
      AULOCK(G->cells, n->lock)
      return;
    }
    if (next->kind == LEAVES) { /* Split a full leaf. */
      node *cell = below(me, CELL, n, which);
      for (int i = 0; i < LEAF; i++) {
        int place = side(cell, next->stars[i]);
        if (!cell->sub[place]) cell->sub[place] = below(me, LEAVES, cell, place);
        cell->sub[place]->stars[cell->sub[place]->count++] = next->stars[i];
      }
      next->kind = GONE;
      next = n->sub[which] = cell;
    }
    AULOCK(G->cells, n->lock)
    n = next;
  }
}

void sum(int me) {
  for (long i = Local[me].used - 1; i >= 0; i--) {
    node *n = &Local[me].pool[i];
    double mass = 0, at[3] = {0, 0, 0};
    for (int j = 0; j < n->count; j++) {
      mass += n->stars[j]->mass;
      EACH(d) at[d] += n->stars[j]->mass * n->stars[j]->at[d];
    }
    for (int j = 0; j < 8; j++) {
      node *sub = n->sub[j];
      if (!sub) continue;
      while (!sub->summed) {}
      __asm__ volatile("" ::: "memory"); /* Compiler barrier: load after the flag. */
      mass += sub->mass;
      EACH(d) at[d] += sub->mass * sub->at[d];
    }
    n->mass = mass;
    EACH(d) n->at[d] = at[d] / mass;
    __asm__ volatile("" ::: "memory");
    n->summed = 1;
  }
}

void pull(star *s, double mass, const double *at) {
  double way[3], square = 1e-4;
  EACH(d) way[d] = at[d] - s->at[d], square += way[d] * way[d];
  EACH(d) s->force[d] += mass * way[d] / (square * sqrt(square));
  s->looks++;
}

void walk(star *s, node *n) {
  double square = 1e-4;
  EACH(d) square += (n->at[d] - s->at[d]) * (n->at[d] - s->at[d]);
  if (n->kind == LEAVES) {
    for (int i = 0; i < n->count; i++) if (n->stars[i] != s) pull(s, n->stars[i]->mass, n->stars[i]->at);
  } else if (4 * n->half * n->half > square) {
    for (int i = 0; i < 8; i++) if (n->sub[i]) walk(s, n->sub[i]);
  } else pull(s, n->mass, n->at);
}

void SlaveStart() {
  int me;
  LOCK(G->count) me = G->next++; UNLOCK(G->count)
  star *first = Stars + (long)number * me / P, *end = Stars + (long)number * (me + 1) / P;
  for (int step = 0; step < steps; step++) {
    double middle[3] = {0, 0, 0};
    Local[me].used = 0;
    if (me == 0) G->root = make(me, CELL, middle, 4);
    BARRIER(G->bar, P)
    for (star *s = first; s < end; s++) insert(me, s);
    BARRIER(G->bar, P)
    sum(me);
    BARRIER(G->bar, P)
    for (star *s = first; s < end; s++) memset(s->force, 0, sizeof s->force), walk(s, G->root);
    BARRIER(G->bar, P)
    for (star *s = first; s < end; s++) EACH(d) s->speed[d] += 1e-3 * s->force[d], s->at[d] += 1e-3 * s->speed[d];
    BARRIER(G->bar, P)
  }
}

int main(int argc, char **argv) {
  if (argc > 1) P = atoi(argv[1]);
  if (argc > 2) number = atoi(argv[2]);
  if (argc > 3) steps = atoi(argv[3]);
  MAIN_INITENV(,40000000)
  G = (struct global *)G_MALLOC(sizeof(struct global));
  Stars = (star *)G_MALLOC(number * sizeof(star));
  Local = (local *)G_MALLOC(WORKERS * sizeof(local));
  G->next = 0;
  BARINIT(G->bar, P)
  LOCKINIT(G->count)
  ALOCKINIT(G->cells, LOCKS)
  for (int i = 0; i < P; i++) Local[i].pool = (node *)G_MALLOC(2 * number * sizeof(node));
  srand(7);
  for (int i = 0; i < number; i++) {
    Stars[i].mass = 1.0 / number, Stars[i].looks = 0;
    EACH(d) Stars[i].at[d] = rand() / (double)RAND_MAX - 0.5, Stars[i].speed[d] = 0;
  }
  for (int i = 1; i < P; i++) CREATE(SlaveStart)
  SlaveStart();
  WAIT_FOR_END(P - 1)
  double places = 0;
  long looks = 0;
  for (int i = 0; i < number; i++) {
    looks += Stars[i].looks;
    EACH(d) places += fabs(Stars[i].at[d]);
  }
  printf("mass %.6f, places %.6f, %ld looks\n", G->root->mass, places, looks);
  MAIN_END
}

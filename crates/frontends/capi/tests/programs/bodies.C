/* Tree-based N-body simulation. Cells are read without locks, and workers spin on flags that other
 * workers set, so weak consistency is not sufficient. */
#include <math.h>
#include <stdio.h>
#include <stdlib.h>

MAIN_ENV

#define NSUB 4
#define BODY 1
typedef struct node { int type, done; double mass, pos[2]; } node;
typedef struct { node head; double acc[2], vel[2]; } body;
typedef struct cell { node head; double mid[2], half; struct node *volatile sub[NSUB]; long seq; } cell;

typedef struct {
  cell *cells; long made; double energy; long interactions;
} mine;
static mine Local[64];

struct global {
  BARDEC(Barrier)
  ALOCKDEC(CellLock, 1024)
  LOCKDEC(CountLock)
  long id;
  cell *root;
  body *bodies;
} *Global;

static long nbody = 1000, steps = 4, NPROC = 1;

static cell *makecell(long me, double x, double y, double half) {
  cell *c = &Local[me].cells[Local[me].made++];
  c->head.type = 0, c->head.done = 0;
  c->mid[0] = x, c->mid[1] = y, c->half = half, c->seq = Local[me].made * NPROC + me;
  for (int i = 0; i < NSUB; i++) c->sub[i] = NULL;
  return c;
}

static int where(cell *c, body *b) { return (b->head.pos[0] >= c->mid[0]) + 2 * (b->head.pos[1] >= c->mid[1]); }

static cell *within(long me, cell *c, int at) {
  double h = c->half / 2;
  return makecell(me, c->mid[0] + (at & 1 ? h : -h), c->mid[1] + (at & 2 ? h : -h), h);
}

static void load(long me, body *b) {
  cell *c = Global->root;
  for (;;) {
    int at = where(c, b);
    node *next = c->sub[at];
    if (next && next->type != BODY) { c = (cell *)next; continue; }
    ALOCK(Global->CellLock, c->seq % 1024)
    next = c->sub[at];
    if (!next) {
      c->sub[at] = &b->head;
      AULOCK(Global->CellLock, c->seq % 1024)
      return;
    }
    if (next->type == BODY) {
      cell *deeper = within(me, c, at);
      deeper->sub[where(deeper, (body *)next)] = next;
      c->sub[at] = &deeper->head;
    }
    AULOCK(Global->CellLock, c->seq % 1024)
  }
}

/* Computes the center of mass of this worker's cells, in reverse order of creation. */
static void sum(long me) {
  for (long i = Local[me].made - 1; i >= 0; i--) {
    cell *c = &Local[me].cells[i];
    double mass = 0, x = 0, y = 0;
    for (int s = 0; s < NSUB; s++) {
      node *n = c->sub[s];
      if (!n) continue;
      while (!((volatile node *)n)->done) { /* wait */ }
      mass += n->mass, x += n->mass * n->pos[0], y += n->mass * n->pos[1];
    }
    c->head.mass = mass, c->head.pos[0] = x / mass, c->head.pos[1] = y / mass;
    __sync_synchronize();
    ((volatile node *)&c->head)->done = 1;
  }
}

static void force(long me, body *b, node *n, double size) {
  double dx = n->pos[0] - b->head.pos[0], dy = n->pos[1] - b->head.pos[1], d = dx * dx + dy * dy + 0.0025;
  if (n == &b->head) return;
  if (n->type == BODY || size * size < 0.25 * d) {
    double f = n->mass / (d * sqrt(d));
    b->acc[0] += f * dx, b->acc[1] += f * dy;
    Local[me].interactions++;
    return;
  }
  for (int s = 0; s < NSUB; s++)
    if (((cell *)n)->sub[s]) force(me, b, ((cell *)n)->sub[s], size / 2);
}

static void SlaveStart() {
  long me;
  LOCK(Global->CountLock);
  me = Global->id++;
  UNLOCK(Global->CountLock);
  long first = nbody * me / NPROC, last = nbody * (me + 1) / NPROC;
  for (long step = 0; step < steps; step++) {
    Local[me].made = 0;
    if (me == 0) Global->root = makecell(0, 0.5, 0.5, 4);
    BARRIER(Global->Barrier, NPROC);
    for (long i = first; i < last; i++) load(me, &Global->bodies[i]);
    BARRIER(Global->Barrier, NPROC);
    sum(me);
    BARRIER(Global->Barrier, NPROC);
    for (long i = first; i < last; i++) {
      body *b = &Global->bodies[i];
      b->acc[0] = b->acc[1] = 0;
      force(me, b, &Global->root->head, 8);
    }
    BARRIER(Global->Barrier, NPROC);
    for (long i = first; i < last; i++)
      for (int k = 0; k < 2; k++) {
        body *b = &Global->bodies[i];
        b->vel[k] += 0.001 * b->acc[k];
        b->head.pos[k] += 0.01 * b->vel[k];
      }
    BARRIER(Global->Barrier, NPROC);
  }
}

int main(int argc, char **argv) {
  if (argc > 1) NPROC = atol(argv[1]);
  if (argc > 2) nbody = atol(argv[2]);
  if (argc > 3) steps = atol(argv[3]);
  MAIN_INITENV(,80000000);
  Global = (struct global *)G_MALLOC(sizeof(struct global));
  Global->bodies = (body *)G_MALLOC(nbody * sizeof(body));
  Global->id = 0;
  BARINIT(Global->Barrier, NPROC);
  LOCKINIT(Global->CountLock);
  ALOCKINIT(Global->CellLock, 1024);
  long side = (long)ceil(sqrt((double)nbody));
  for (long i = 0; i < nbody; i++) {
    body *b = &Global->bodies[i];
    unsigned long r = (unsigned long)i * 6364136223846793005ul + 1442695040888963407ul;
    b->head.type = BODY, b->head.done = 1, b->head.mass = 1.0 / nbody;
    b->head.pos[0] = (i % side + (r >> 40 & 1023) / 1100.0) / side;
    b->head.pos[1] = (i / side + (r >> 50 & 1023) / 1100.0) / side;
    b->vel[0] = b->vel[1] = 0;
  }
  for (long i = 0; i < NPROC; i++) Local[i].cells = (cell *)G_MALLOC(4 * nbody * sizeof(cell));
  for (long i = 1; i < NPROC; i++) { CREATE(SlaveStart); }
  SlaveStart();
  WAIT_FOR_END(NPROC - 1);
  double x = 0, y = 0;
  long all = 0;
  for (long i = 0; i < nbody; i++) x += Global->bodies[i].head.pos[0], y += Global->bodies[i].head.pos[1] * (i % 3);
  for (long i = 0; i < NPROC; i++) all += Local[i].interactions;
  printf("%ld interactions, %.7f %.7f\n", all, x, y);
  MAIN_END;
}

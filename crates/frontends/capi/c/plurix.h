/* Plurix for C and C++: memory that several machines share, and that outlives each of them.
 *
 * Workers. A program that `plurix run ./program` starts has several workers, each a process, maybe on a machine of its own.
 * They share its variables and all that it allocates; their stacks are their own. A worker that is killed is replaced, and
 * the program goes on from its last recovery line, which is a barrier that all workers have come to.
 * Link with: pkg-config --cflags --libs plurix
 *
 * Stations. Any program can join a cluster and work on named memory in transactions.
 * Link with: pkg-config --cflags --libs plurix-client (or plurix, for workers)
 *
 * Functions that return int return 0, or one of the codes below, whose text plurix_error_text gives. */
#ifndef PLURIX_H
#define PLURIX_H

#include <stddef.h>
#include <stdint.h>

#ifdef __cplusplus
extern "C" {
#endif

/* Codes stay as they are in all versions. */
enum plurix_error {
  PLURIX_OK = 0,
  PLURIX_BAD_ARGUMENT = 1, /* an argument makes no sense */
  PLURIX_NOT_REACHED = 2,  /* there is no page server at this address */
  PLURIX_REFUSED = 3,      /* the page server does not want this station: keys, secret or version */
  PLURIX_LOST = 4,         /* the cluster is gone, or took this station for dead: join again */
  PLURIX_NO_MEMORY = 5,    /* the heap is full */
  PLURIX_OTHER_LENGTH = 6, /* the name stands for memory of another length */
  PLURIX_ABORTED = 7,      /* the step has returned something else than 0: nothing was changed */
  PLURIX_TOO_LARGE = 8,    /* one transaction cannot change so much */
  PLURIX_FAILED = 9        /* something else; the text on the standard error says what */
};

/* What a code means, in one sentence. */
const char *plurix_error_text(int code);

/* ---- Workers ---- */

/* How many workers the program can have: --workers, or one for each station. */
int plurix_workers(void);
/* Which of them this is, from 0, which runs main. */
int plurix_worker(void);
/* Begins another worker with function(argument). If the program has created more workers than it can have, it begins anew
 * with as many. */
void plurix_create(void (*function)(void *), void *argument);
/* Waits until all workers that were created have ended. */
void plurix_wait_for_all(void);

/* Memory that all workers share, all zeros. malloc gives such memory as well; this has a page of its own if it is large,
 * and in this all see each other's stores in their order, unless the program was started with --model weak. NULL if there is
 * none. */
void *plurix_alloc(size_t bytes);
void plurix_free(void *memory);

/* A barrier for some workers, or for all of them. Anywhere in shared memory; set it up once. */
typedef struct { unsigned long words[4]; } plurix_barrier_t;
void plurix_barrier_begin(plurix_barrier_t *barrier, unsigned long workers);
/* Waits until as many are there; 0 stands for what the barrier was set up for. */
void plurix_barrier(plurix_barrier_t *barrier, unsigned long workers);

/* A lock; zero is free. What was stored under it is seen by whoever has it next. */
typedef struct { unsigned long word; } plurix_lock_t;
void plurix_lock(plurix_lock_t *lock);
void plurix_unlock(plurix_lock_t *lock);

/* A condition that workers wait for, having a lock; zero has nobody waiting. */
typedef struct { unsigned long words[2]; } plurix_condition_t;
void plurix_condition_wait(plurix_condition_t *condition, plurix_lock_t *lock);
void plurix_condition_signal(plurix_condition_t *condition);
void plurix_condition_broadcast(plurix_condition_t *condition);

/* What all workers of the program bring, folded in their order, so that all get the same bits; each is a barrier. */
double plurix_sum(double value);
double plurix_least(double value);
double plurix_most(double value);

/* ---- Stations ---- */

/* This process as a member of a cluster; for one thread at a time. */
typedef struct plurix_station plurix_station;

/* Joins the cluster whose page server is at HOST:PORT or unix:PATH; NULL stands for $PLURIX_JOIN. Between machines,
 * $PLURIX_KEYS names the directory with this one's keys. */
int plurix_join(const char *address, plurix_station **station);
void plurix_leave(plurix_station *station);

/* A part of the heap, and where a step finds its bytes. */
typedef struct {
  uint64_t offset; /* in the heap */
  size_t length;   /* in bytes */
  void *bytes;     /* the caller's, as long */
} plurix_range;

/* Finds the memory that a name of at most 60 bytes stands for; makes it, all zeros, if there is none. */
int plurix_root(plurix_station *station, const char *name, size_t length, plurix_range *root);

/* Runs step(argument) as if nobody else did anything meanwhile. Before that the bytes of all ranges are as in the heap; if
 * it returns 0, what it has changed of them is in the heap, all of it at once, and survives any process. If others were
 * faster the step runs again: so it does nothing but look at these bytes and change them. A worker that goes back to a
 * recovery line does again what it has done since. It orders nothing else: for other memory that they share, workers have
 * barriers and locks. */
int plurix_atomically(plurix_station *station, plurix_range *ranges, size_t count, int (*step)(void *), void *argument);

#ifdef __cplusplus
}
#endif
#endif

/* Fault-tolerant distributed shared memory for C and C++.
 *
 * Worker API. A program started with `plurix run ./program` consists of workers, each of which is a
 * process and may run on a different machine. Workers share the program's global variables and
 * allocations, and have private stacks. When a worker fails, it is replaced and the program resumes
 * from its latest checkpoint. Checkpoints are taken at barriers in which all workers take part.
 * Link with: pkg-config --cflags --libs plurix
 *
 * Station API. Any program can join a cluster and update named memory in transactions.
 * Link with: pkg-config --cflags --libs plurix-client (or plurix, if it also uses workers)
 *
 * Station functions that return int return PLURIX_OK or an error code. */
#ifndef PLURIX_H
#define PLURIX_H

#include <stddef.h>
#include <stdint.h>

#ifdef __cplusplus
extern "C" {
#endif

/* Error codes. The values are stable across versions. */
enum plurix_error {
  PLURIX_OK = 0,
  PLURIX_BAD_ARGUMENT = 1, /* an argument is invalid */
  PLURIX_NOT_REACHED = 2,  /* no page server is reachable at the address */
  PLURIX_REFUSED = 3,      /* the page server rejected the keys, secret or version */
  PLURIX_LOST = 4,         /* the session has ended; join the cluster again */
  PLURIX_NO_MEMORY = 5,    /* the heap is full */
  PLURIX_OTHER_LENGTH = 6, /* the root exists with a different length */
  PLURIX_ABORTED = 7,      /* the callback returned nonzero; nothing was changed */
  PLURIX_TOO_LARGE = 8,    /* the transaction exceeds the maximum commit size */
  PLURIX_FAILED = 9        /* any other error; details are printed to standard error */
};

/* Returns a description of an error code. */
const char *plurix_error_text(int code);

/* ---- Workers ---- */

/* Returns the number of worker slots: the value of --workers, or one per station by default. */
int plurix_workers(void);
/* Returns the index of the calling worker. Worker 0 runs main. */
int plurix_worker(void);
/* Starts a worker that runs function(argument). If the program creates more workers than there are
 * slots, it is restarted with enough slots. */
void plurix_create(void (*function)(void *), void *argument);
/* Waits until all created workers have exited. */
void plurix_wait_for_all(void);

/* Allocates zeroed shared memory, or returns NULL if none is left. Large allocations get their own
 * pages. Memory from malloc is also shared, but is weakly consistent by default, whereas this
 * memory follows the consistency model selected with --model. */
void *plurix_alloc(size_t bytes);
void plurix_free(void *memory);

/* A barrier for some or all workers. It can be anywhere in shared memory, and must be initialized
 * once with plurix_barrier_begin. */
typedef struct { unsigned long words[4]; } plurix_barrier_t;
void plurix_barrier_begin(plurix_barrier_t *barrier, unsigned long workers);
/* Waits until `workers` workers have arrived. 0 means the count given at initialization. */
void plurix_barrier(plurix_barrier_t *barrier, unsigned long workers);

/* A mutex, initialized by zeroing it. Stores made while holding it are visible to the next
 * holder. */
typedef struct { unsigned long word; } plurix_lock_t;
void plurix_lock(plurix_lock_t *lock);
void plurix_unlock(plurix_lock_t *lock);

/* A condition variable, initialized by zeroing it. */
typedef struct { unsigned long words[2]; } plurix_condition_t;
void plurix_condition_wait(plurix_condition_t *condition, plurix_lock_t *lock);
void plurix_condition_signal(plurix_condition_t *condition);
void plurix_condition_broadcast(plurix_condition_t *condition);

/* Reductions (sum, minimum, maximum) over all workers. Each acts as a barrier. The values are
 * combined in worker order, so every worker gets a bit-identical result. */
double plurix_sum(double value);
double plurix_least(double value);
double plurix_most(double value);

/* ---- Stations ---- */

/* A session with a cluster. Only one thread may use it at a time. */
typedef struct plurix_station plurix_station;

/* Joins the cluster whose page server is at HOST:PORT or unix:PATH. If `address` is NULL,
 * $PLURIX_JOIN is used. For TLS, $PLURIX_KEYS names the directory with this machine's keys. */
int plurix_join(const char *address, plurix_station **station);
void plurix_leave(plurix_station *station);

/* A byte range in the heap, and the buffer through which a transaction accesses it. */
typedef struct {
  uint64_t offset; /* heap offset */
  size_t length;   /* in bytes */
  void *bytes;     /* caller-provided buffer of `length` bytes */
} plurix_range;

/* Looks up the root `name` (at most 60 bytes). Creates it with `length` zero bytes if it does not
 * exist. */
int plurix_root(plurix_station *station, const char *name, size_t length, plurix_range *root);

/* Runs step(argument) as a serializable transaction. The ranges are first copied from the heap into
 * their buffers. If the callback returns 0, its changes to the buffers are committed atomically and
 * survive the failure of any process.
 *
 * After a conflict the callback runs again, so it must have no effect other than on the buffers. A
 * worker that rolls back to a checkpoint repeats the transactions that it has committed since. A
 * transaction does not order accesses to other shared memory; use barriers and locks for that. */
int plurix_atomically(plurix_station *station, plurix_range *ranges, size_t count, int (*step)(void *), void *argument);

#ifdef __cplusplus
}
#endif
#endif

/* Plurix for C and C++.
 *
 * Transactions: any program can join a cluster and update named memory atomically. Link with
 * -lplurix_capi.
 *
 * Team programs: callbacks make external state, such as CUDA or OpenCL buffers, part of a job's
 * checkpoints. Link with the static library, libplurix_capi.a, and -lm.
 *
 * OpenMP and pthreads programs do not need this library to run under `plurix run`.
 *
 * Functions that return int return PLURIX_OK or an error code. */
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

/* A session with a cluster. Only one thread may use it at a time. */
typedef struct plurix_station plurix_station;

/* Joins the cluster whose page server is at HOST:PORT or unix:PATH. If `address` is NULL,
 * $PLURIX_JOIN is used. For TLS, $PLURIX_KEYS names the directory with this machine's keys. */
int plurix_join(const char *address, plurix_station **station);
/* Ends a session. Sessions that are still open are ended when the process exits normally. */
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
 * After a conflict the callback runs again, so it must have no effect other than on the buffers. */
int plurix_atomically(plurix_station *station, plurix_range *ranges, size_t count,
                      int (*step)(void *), void *argument);

/* Team programs */

#define PLURIX_REGIONS_MAX 16

/* A worker of a team. The pointer is valid only in the callback that gets it, and on its thread. */
typedef struct plurix_worker plurix_worker;

/* A program that all workers run in phases. They share regions: byte arrays that start as zeros.
 * A checkpoint contains the regions and the number of the next phase, and nothing else.
 *
 * Only `phase` is required. A callback returns 0 on success. It also fails if any call with its
 * worker has failed. All callbacks of a worker run on one thread, which has a stack of 2 MiB. */
typedef struct {
  /* Passed to `setup` and `restore`, possibly on several threads concurrently. */
  void *argument;
  /* NULL, or a text that identifies the program's input, such as a checksum. The job fails if the
   * text differs between its processes, including those that are restarted. */
  const char *input;
  /* Sets the sizes of up to PLURIX_REGIONS_MAX regions. It may run more than once. */
  void (*setup)(void *argument, size_t workers, size_t *region_bytes);
  /* Creates the worker's external state from the regions, and stores it in `*state`, whose default
   * is `argument`. It runs on every worker before the first phase and after each rollback, also on
   * hosts that have not failed. An error ends the job. */
  int (*restore)(plurix_worker *worker, void *argument, void **state);
  /* Runs one phase. A barrier follows. Numbers start at 0, and repeat after a rollback. Output that
   * is repeated is printed only once. An error ends the job. */
  int (*phase)(plurix_worker *worker, void *state, uint64_t number);
  /* Writes the external state to the regions. It runs on every worker between two phases, when a
   * checkpoint is due. An error prints a warning and cancels this checkpoint. The previous one
   * stays valid, and the job continues. */
  int (*save)(plurix_worker *worker, void *state);
  /* Frees a state that was restored successfully. A rollback ends the process without this call. */
  void (*release)(void *state);
} plurix_program;

/* Runs a team program. Call it once. Errors are printed to standard error.
 *
 * Under `plurix run` or `plurix cluster submit`, each worker is a process. After a failure, all of
 * them start again at `main`, so the code before the call must not create or truncate files. The
 * call returns PLURIX_OK only in the process of worker 0, whose exit code is the job's.
 *
 * If the executable is started directly, each worker is a thread, and there are no checkpoints.
 * $PLURIX_WORKERS sets the number of threads; the default is one per CPU. */
int plurix_launch(const plurix_program *program);

/* Returns the number of this worker, starting at 0. */
size_t plurix_worker_index(const plurix_worker *worker);
/* Returns the number of workers in the team. */
size_t plurix_worker_count(const plurix_worker *worker);

/* Copy `length` bytes from or to a region. Other workers see a write after the next barrier, and
 * must not access the same bytes before it. */
int plurix_read(plurix_worker *worker, size_t region, size_t offset, void *buffer, size_t length);
int plurix_write(plurix_worker *worker, size_t region, size_t offset, const void *buffer,
                 size_t length);

/* Waits until all workers have reached this barrier. Allowed only in a phase. */
int plurix_barrier(plurix_worker *worker);
/* Makes the current phase the last. All workers must call it in the same phase. */
int plurix_finish(plurix_worker *worker);

/* Fails the current callback with `message`. Returns PLURIX_FAILED. */
int plurix_fail(plurix_worker *worker, const char *message);
/* Reports that the external state is lost, as after a driver reset. The team rolls back when the
 * callback returns. Returns PLURIX_FAILED. */
int plurix_state_lost(plurix_worker *worker, const char *message);

#ifdef __cplusplus
}
#endif
#endif

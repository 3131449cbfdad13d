/* Transactions on a Plurix heap, for C and C++.
 *
 * Any program can join a cluster and update named memory atomically. Link with -lplurix_capi.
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

#ifdef __cplusplus
}
#endif
#endif

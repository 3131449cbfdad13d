/* Replaces OpenMP's fork, join, barrier and loop scheduling, and `pthread_barrier_wait`, with
 * versions that share no pages. Also separates the heap blocks of different threads.
 *
 * The library is preloaded, exports nothing, and redirects the imports of the other objects. Its
 * parts form one translation unit, in which each uses only those before it, apart from two
 * declarations in regions.h.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <link.h>
#include <linux/futex.h>
#include <malloc.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>

#include "preload_arch.h"

/* Before glibc 2.34, these exist only if the program has loaded their libraries. */
#pragma weak dladdr
#pragma weak dlclose
#pragma weak dlerror
#pragma weak dlopen
#pragma weak dlsym
#pragma weak pthread_barrier_init
#pragma weak pthread_barrier_wait
#pragma weak pthread_exit
/* musl lacks this. */
#pragma weak mallopt

enum { PAGE_BYTES = 4096 };

#include "runtime.h"
#include "team.h"
#include "loops.h"
#include "regions.h"
#include "gomp.h"
#include "kmpc.h"
#include "posix_barrier.h"
#include "allocator.h"
#include "imports.h"

static __attribute__((constructor)) void initialize(void) {
    self.is_primary = true;
    enable_isolation();
    redirect_imports();
}

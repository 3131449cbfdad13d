/* Replaces OpenMP's fork, join, barrier and loop scheduling, and `pthread_barrier_wait`, with
 * versions that share no pages. Also separates the heap blocks and the BLAS buffers of different
 * threads.
 *
 * The library is preloaded, and redirects the imports of the other objects instead of exporting its
 * functions. Its parts form one translation unit, in which each uses only those before it, apart
 * from two declarations in regions.h.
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
#include <unistd.h>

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
#pragma weak pthread_getspecific
#pragma weak pthread_key_create
#pragma weak pthread_setspecific
/* musl lacks these. */
const char *gnu_get_libc_version(void);
#pragma weak gnu_get_libc_version
#pragma weak dladdr1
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
#include "blas_buffers.h"
#include "imports.h"

/* AddressSanitizer refuses to start after a preloaded library, which might replace its functions.
 * This is the only export, and a program's own definition takes precedence. */
const char *__asan_default_options(void) { return "verify_asan_link_order=0"; }

/* The function that this library's calls of `malloc` reach. */
static void *called_malloc;

static void note_malloc(struct importer *importer, struct import import) {
    (void)importer;
    if (strcmp(import.name, "malloc") == 0) called_malloc = *import.address;
}

/* Sets `called_malloc` if `object` is this library, whose imports are bound when it is loaded.
 *
 * The expression `malloc` can have another value: an executable that is not position-independent,
 * such as Debian's Python, makes its own PLT entry the function's address. Taking that address here
 * would also make the linker route the calls through that entry, which is redirected. */
static void find_allocator(const struct dl_phdr_info *object) {
    if (!contains(object, find_allocator)) return;
    struct importer importer = read_headers(object);
    visit_imports(&importer, note_malloc);
}

/* Other allocators also define glibc's internal names, such as `__libc_malloc`. */
static void enable_isolation_for_glibc(const struct dl_phdr_info *object) {
    if (!contains(object, gnu_get_libc_version) || !contains(object, called_malloc)) return;
    allocator = *object;
    enable_isolation();
}

static __attribute__((constructor)) void initialize(void) {
    self.is_primary = true;
    visit_objects((struct pass){0, SIZE_MAX, .visit = find_allocator});
    visit_objects((struct pass){0, SIZE_MAX, .visit = enable_isolation_for_glibc});
    redirect_imports();
}

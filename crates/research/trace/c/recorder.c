/* Records the shared-memory accesses of a pthreads program. `plurix trace record --native` loads
 * this library with LD_PRELOAD.
 *
 * Each thread runs as a separate process, so that page faults identify the accessing thread. Pages
 * are protected again at each synchronization operation. Only MAP_SHARED mappings stay shared; all
 * other memory, including global variables, is copied when the thread starts. Mutexes, condition
 * variables and barriers work at any address, because each is mapped to a process-shared object.
 *
 * Each thread writes three-word records to its own file, which `native.rs` reads. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <time.h>
#include <ucontext.h>
#include <unistd.h>

#define PAGE 4096ul
#define REGIONS_MAX 256
#define OBJECTS 8192u
#define THREADS_MAX 4096
#define EXPORT __attribute__((visibility("default")))

/* Record kinds. They must match `native.rs`. */
enum { READ = 1, WRITE, MEET, LOCK, UNLOCK, WORK, BEGIN, JOIN, END };
enum { CLOSED, LOADED, STORED };

typedef struct { uint64_t kind, first, second; } record;
typedef struct { uintptr_t begin, bytes, before; uint8_t *pages; } region;
/* The process-shared replacement for a mutex, condition variable or barrier, keyed by address. */
typedef struct {
  uintptr_t address;
  int is_ready;
  unsigned count;
  pthread_mutex_t mutex;
  pthread_cond_t condition;
  pthread_barrier_t barrier;
} object;
typedef struct { pid_t process; int is_joined; void *result; } thread;
typedef struct { object objects[OBJECTS]; thread threads[THREADS_MAX]; unsigned begun; } common;

static region regions[REGIONS_MAX];
static unsigned region_count;
static uintptr_t region_bytes;
static common *all;
/* Recording starts when the first thread is created. */
static int is_recording;
static unsigned me;
static int file = -1;
static record records[4096];
static unsigned record_count;
static uint64_t worked;

static void fail(const char *what) {
  char text[256];
  int length = snprintf(text, sizeof text, "plurix trace record: %s\n", what);
  if (write(2, text, length) < 0) { /* The error cannot be reported. */ }
  _exit(125);
}

static void flush(void) {
  const char *at = (const char *)records;
  size_t left = record_count * sizeof(record);
  while (left > 0) {
    ssize_t count = write(file, at, left);
    if (count < 0 && errno != EINTR) fail("cannot write the trace; check for free disk space");
    if (count > 0) at += count, left -= count;
  }
  record_count = 0;
}

static void note(uint64_t kind, uint64_t first, uint64_t second) {
  record *last = record_count > 0 ? &records[record_count - 1] : NULL;
  if ((kind == READ || kind == WRITE) && last && last->kind == kind && last->first + last->second == first) {
    last->second += second;
    return;
  }
  if (record_count == sizeof records / sizeof *records) flush();
  records[record_count++] = (record){kind, first, second};
}

static uint64_t clock_of_thread(void) {
  struct timespec now;
  clock_gettime(CLOCK_THREAD_CPUTIME_ID, &now);
  return now.tv_sec * 1000000000ull + now.tv_nsec;
}

/* Called before a synchronization operation: records the CPU time since the previous one. */
static void meet_others(void) {
  uint64_t now = clock_of_thread();
  note(WORK, (now - worked) / 1000, 0);
}

/* Called after a synchronization operation: protects all pages again. */
static void go_on(void) {
  for (unsigned at = 0; at < region_count; at++) {
    region *it = &regions[at];
    if (memchr(it->pages, LOADED, it->bytes / PAGE) || memchr(it->pages, STORED, it->bytes / PAGE)) {
      memset(it->pages, CLOSED, it->bytes / PAGE);
      mprotect((void *)it->begin, it->bytes, PROT_NONE);
    }
  }
  worked = clock_of_thread();
}

static int open_page(uintptr_t address, int stores) {
  for (unsigned at = 0; at < region_count; at++) {
    region *it = &regions[at];
    if (address - it->begin >= it->bytes) continue;
    uintptr_t page = (address - it->begin) / PAGE;
    /* If the architecture does not report the access type, the first fault counts as a load. */
    int to_store = stores || it->pages[page] == LOADED;
    if (it->pages[page] == STORED) return 0;
    it->pages[page] = to_store ? STORED : LOADED;
    note(to_store ? WRITE : READ, it->before + page * PAGE, PAGE);
    mprotect((void *)(it->begin + page * PAGE), PAGE, to_store ? PROT_READ | PROT_WRITE : PROT_READ);
    return 1;
  }
  return 0;
}

static void on_fault(int signal, siginfo_t *info, void *context) {
  int stores = 0, before = errno;
  uint64_t begin = clock_of_thread();
#ifdef __x86_64__
  stores = ((ucontext_t *)context)->uc_mcontext.gregs[REG_ERR] >> 1 & 1;
#endif
  (void)context;
  if (!open_page((uintptr_t)info->si_addr, stores)) {
    /* A real segmentation fault. Restore the default action, so that the retry terminates. */
    struct sigaction usual = {.sa_handler = SIG_DFL};
    sigaction(signal, &usual, NULL);
  }
  worked += clock_of_thread() - begin;
  errno = before;
}

/* Unprotects a buffer before a system call, which would otherwise fail with EFAULT. */
static void touch(const void *from, size_t bytes, int stores) {
  if (!is_recording) return;
  for (uintptr_t at = (uintptr_t)from & ~(PAGE - 1); at < (uintptr_t)from + bytes; at += PAGE)
    open_page(at, stores);
}

static void *original(const char *name) {
  void *found = dlsym(RTLD_NEXT, name);
  if (!found) fail("cannot find an intercepted function in the C library");
  return found;
}
#define ORIGINAL(name) ((__typeof__(&name))original(#name))

static object *object_of(const void *address) {
  uintptr_t key = (uintptr_t)address;
  for (unsigned at = 0, place = key / 8 * 2654435761u % OBJECTS; at < OBJECTS; at++, place = (place + 1) % OBJECTS) {
    object *it = &all->objects[place];
    uintptr_t none = 0;
    if (__atomic_compare_exchange_n(&it->address, &none, key, 0, __ATOMIC_ACQ_REL, __ATOMIC_ACQUIRE)) {
      pthread_mutexattr_t mutex;
      pthread_condattr_t condition;
      pthread_mutexattr_init(&mutex);
      pthread_mutexattr_setpshared(&mutex, PTHREAD_PROCESS_SHARED);
      pthread_condattr_init(&condition);
      pthread_condattr_setpshared(&condition, PTHREAD_PROCESS_SHARED);
      ORIGINAL(pthread_mutex_init)(&it->mutex, &mutex);
      ORIGINAL(pthread_cond_init)(&it->condition, &condition);
      __atomic_store_n(&it->is_ready, 1, __ATOMIC_RELEASE);
      return it;
    }
    if (none == key) {
      while (!__atomic_load_n(&it->is_ready, __ATOMIC_ACQUIRE)) sched_yield();
      return it;
    }
  }
  fail("the program uses more than 8192 mutexes, condition variables and barriers");
  return NULL;
}

static uint64_t number_of(const object *it) { return it - all->objects; }

static void begin_file(void) {
  char name[4096];
  snprintf(name, sizeof name, "%s/%u", getenv("PLURIX_RECORD"), me);
  file = open(name, O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0600);
  if (file < 0) fail("cannot create the trace file");
  record_count = 0;
}

static void begin_recording(void) {
  if (is_recording) return;
  struct sigaction action = {.sa_sigaction = on_fault, .sa_flags = SA_SIGINFO | SA_NODEFER};
  sigaction(SIGSEGV, &action, NULL);
  for (unsigned at = 0; at < region_count; at++) memset(regions[at].pages, LOADED, regions[at].bytes / PAGE);
  is_recording = 1;
  go_on();
}

__attribute__((constructor)) static void begin(void) {
  all = mmap(NULL, sizeof *all, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
  if (all == MAP_FAILED) fail("cannot allocate the recorder's shared memory");
  unsetenv("LD_PRELOAD");
  begin_file();
}

__attribute__((destructor)) static void end(void) {
  if (file < 0) return;
  if (is_recording) meet_others();
  note(END, region_bytes, 0);
  flush();
}

EXPORT void *mmap(void *address, size_t bytes, int protection, int flags, int from, off_t offset) {
  void *mapped = ORIGINAL(mmap)(address, bytes, protection, flags, from, offset);
  int is_shared = (flags & MAP_TYPE) == MAP_SHARED || (flags & MAP_TYPE) == MAP_SHARED_VALIDATE;
  if (mapped == MAP_FAILED || !is_shared || !(protection & PROT_WRITE) || !all || is_recording) return mapped;
  if (region_count == REGIONS_MAX) fail("the program has more than 256 shared mappings");
  uintptr_t whole = (bytes + PAGE - 1) / PAGE * PAGE;
  regions[region_count++] = (region){(uintptr_t)mapped, whole, region_bytes, calloc(whole / PAGE, 1)};
  region_bytes += whole;
  return mapped;
}

EXPORT int pthread_create(pthread_t *made, const pthread_attr_t *how, void *(*function)(void *), void *argument) {
  (void)how;
  if (me != 0) fail("only the main thread may create threads");
  begin_recording();
  unsigned number = ++all->begun;
  if (number >= THREADS_MAX) fail("the program creates more than 4095 threads");
  touch(made, sizeof *made, 1);
  *made = number;
  fflush(NULL);
  meet_others();
  note(BEGIN, number, 0);
  flush();
  pid_t process = fork();
  if (process < 0) return EAGAIN;
  if (process == 0) {
    me = number;
    close(file);
    begin_file();
    go_on();
    pthread_exit(function(argument));
  }
  all->threads[number].process = process;
  go_on();
  return 0;
}

EXPORT void pthread_exit(void *result) {
  /* When the main thread exits, the other threads continue. */
  while (me == 0 && (waitpid(-1, NULL, 0) > 0 || errno == EINTR)) {}
  all->threads[me].result = result;
  fflush(NULL);
  end();
  _exit(0);
}

EXPORT int pthread_join(pthread_t joined, void **result) {
  thread *it = &all->threads[joined];
  int status;
  meet_others();
  while (waitpid(it->process, &status, 0) < 0)
    if (errno != EINTR) return ESRCH;
  if (!WIFEXITED(status) || WEXITSTATUS(status) != 0) fail("a thread terminated abnormally");
  note(JOIN, joined, 0);
  go_on();
  if (result) touch(result, sizeof *result, 1), *result = it->result;
  return 0;
}

EXPORT int pthread_mutex_lock(pthread_mutex_t *mutex) {
  if (!is_recording) return ORIGINAL(pthread_mutex_lock)(mutex);
  object *it = object_of(mutex);
  meet_others();
  int failed = ORIGINAL(pthread_mutex_lock)(&it->mutex);
  note(LOCK, number_of(it), 0);
  go_on();
  return failed;
}

EXPORT int pthread_mutex_trylock(pthread_mutex_t *mutex) {
  if (!is_recording) return ORIGINAL(pthread_mutex_trylock)(mutex);
  object *it = object_of(mutex);
  int failed = ORIGINAL(pthread_mutex_trylock)(&it->mutex);
  if (failed) return failed;
  meet_others();
  note(LOCK, number_of(it), 0);
  go_on();
  return 0;
}

EXPORT int pthread_mutex_unlock(pthread_mutex_t *mutex) {
  if (!is_recording) return ORIGINAL(pthread_mutex_unlock)(mutex);
  object *it = object_of(mutex);
  meet_others();
  note(UNLOCK, number_of(it), 0);
  worked = clock_of_thread();
  return ORIGINAL(pthread_mutex_unlock)(&it->mutex);
}

EXPORT int pthread_cond_wait(pthread_cond_t *condition, pthread_mutex_t *mutex) {
  if (!is_recording) return ORIGINAL(pthread_cond_wait)(condition, mutex);
  object *it = object_of(mutex);
  meet_others();
  note(UNLOCK, number_of(it), 0);
  int failed = ORIGINAL(pthread_cond_wait)(&object_of(condition)->condition, &it->mutex);
  note(LOCK, number_of(it), 0);
  go_on();
  return failed;
}

EXPORT int pthread_cond_signal(pthread_cond_t *condition) {
  return ORIGINAL(pthread_cond_signal)(is_recording ? &object_of(condition)->condition : condition);
}

EXPORT int pthread_cond_broadcast(pthread_cond_t *condition) {
  return ORIGINAL(pthread_cond_broadcast)(is_recording ? &object_of(condition)->condition : condition);
}

EXPORT int pthread_barrier_init(pthread_barrier_t *barrier, const pthread_barrierattr_t *how, unsigned count) {
  (void)how;
  object *it = object_of(barrier);
  pthread_barrierattr_t shared;
  pthread_barrierattr_init(&shared);
  pthread_barrierattr_setpshared(&shared, PTHREAD_PROCESS_SHARED);
  it->count = count;
  return ORIGINAL(pthread_barrier_init)(&it->barrier, &shared, count);
}

EXPORT int pthread_barrier_wait(pthread_barrier_t *barrier) {
  object *it = object_of(barrier);
  if (!is_recording) return ORIGINAL(pthread_barrier_wait)(&it->barrier);
  meet_others();
  note(MEET, it->count, 0);
  int is_last = ORIGINAL(pthread_barrier_wait)(&it->barrier);
  go_on();
  return is_last;
}

EXPORT int pthread_barrier_destroy(pthread_barrier_t *barrier) {
  return ORIGINAL(pthread_barrier_destroy)(&object_of(barrier)->barrier);
}

EXPORT ssize_t read(int from, void *into, size_t bytes) {
  touch(into, bytes, 1);
  return ORIGINAL(read)(from, into, bytes);
}

EXPORT ssize_t write(int to, const void *from, size_t bytes) {
  touch(from, bytes, 0);
  return ORIGINAL(write)(to, from, bytes);
}

EXPORT size_t fread(void *into, size_t size, size_t count, FILE *from) {
  touch(into, size * count, 1);
  return ORIGINAL(fread)(into, size, count, from);
}

EXPORT size_t fwrite(const void *from, size_t size, size_t count, FILE *to) {
  touch(from, size * count, 0);
  return ORIGINAL(fwrite)(from, size, count, to);
}

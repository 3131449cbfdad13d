/* Replaces libgomp's fork, join, barrier and loop scheduling, and `pthread_barrier_wait`, with
 * versions that share no pages.
 *
 * The library is preloaded, exports nothing, and redirects the imports of the other objects. For
 * libgomp, it does so only if it replaces, or knows to be harmless, every OpenMP function that they
 * import.
 *
 * The threads remain libgomp's. They stay in one region of libgomp, in which they run all regions
 * of the program. Thread numbers, locks, thread-private data and nested regions therefore need no
 * replacement, and libgomp can take over again between two regions. While the primary thread runs
 * serial code, libgomp's thread-local state is exchanged for that of a thread outside any region.
 * Calls that have not been redirected, such as those through `dlsym`, therefore work as usual.
 *
 * The threads synchronize through `struct team`, which openmp.rs describes. A thread may move to
 * another copy of that structure between any two instructions.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <link.h>
#include <linux/futex.h>
#include <malloc.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>

#include "preload_arch.h"

/* Before glibc 2.34, these exist only if the program has loaded their libraries. */
#pragma weak dlerror
#pragma weak dlopen
#pragma weak dlsym
#pragma weak pthread_barrier_init
#pragma weak pthread_barrier_wait

enum {
    PAGE_BYTES = 4096,
    THREADS_MAX = 1021,
    /* Number of spin loop iterations before a thread sleeps. */
    SPINS = 1 << 16,
    /* Starting a team takes milliseconds, so libgomp takes over if that happens more often. */
    STARTS_MAX = 16,
    /* Maximum number of units into which a loop is divided. */
    UNITS_MAX = (1 << 24) - 1,
    /* Number of units per thread in a guided loop. */
    GUIDED_UNITS = 64,
    /* Number of regions after which a program is assumed to have allocated its lasting data. */
    SETUP_REGIONS = 16,
    /* Maximum size of libgomp's thread-local variables. */
    CONTEXT_BYTES = 512,
};

/* A work-sharing loop, divided into `units` of `step` / `increment` iterations. */
struct loop {
    uint64_t start, end, step, units, is_monotonic;
};

/* What the primary thread passes to the others at a fork. */
struct region {
    void (*body)(void *);
    void *data;
    /* The loop of a combined construct. */
    struct loop loop;
    /* Number of earlier nonmonotonic loops, and of the units of earlier monotonic ones. */
    uint64_t loops, units;
    uint64_t max_threads, padding[6];
};

struct slot {
    _Atomic uint64_t phase, site, tid, is_remote, padding[4];
};

/* The state of the primary thread. Only in serial code may it run on another thread's node. */
enum { PARALLEL, SERIAL, SERIAL_ELSEWHERE };

struct team {
    _Atomic uint64_t released, has_sleepers, reported, may_spin, size, serial, padding[2];
    struct region region;
    struct slot slots[THREADS_MAX];
};

#define TEAM ((struct team *)0x554001000000)
_Static_assert(sizeof *TEAM == 64 << 10, "see openmp.rs");

/* A thread's state in a region. Its `size` is zero between regions. */
struct task {
    unsigned id, size;
    /* Set once the team has created tasks, which only libgomp's barrier executes. */
    bool has_tasks;
    struct loop loop;
    /* The counter's value at which a monotonic loop starts, or the unit that is executed last. */
    uint64_t first_unit, last_unit;
    enum { FIRST_UNIT, OWN_UNITS, NO_UNITS } stage;
};

static __thread __attribute__((tls_model("initial-exec"))) struct {
    struct task task;
    uint64_t phase, loops, units;
    /* The remaining fields are those of the primary thread. */
    bool is_primary, is_disabled;
    unsigned requested_size, starts;
    uint64_t regions;
    /* libgomp's thread-local variables, and the version of them that is not in use. */
    char *context, other_context[CONTEXT_BYTES];
    size_t context_bytes;
} self;

/* Each of these has a page of its own. */
static struct __attribute__((aligned(PAGE_BYTES))) {
    _Atomic uint64_t value;
} shares[THREADS_MAX], counter, copied, task_phase, has_new_objects;

/* The functions of libgomp that are replaced, and those that are only called. */
#define LOOPS(F, prefix, suffix) \
    F(prefix##dynamic##suffix) F(prefix##nonmonotonic_dynamic##suffix) \
    F(prefix##guided##suffix) F(prefix##nonmonotonic_guided##suffix)
#define REPLACED(F) \
    F(GOMP_parallel) F(GOMP_barrier) F(GOMP_single_start) F(GOMP_single_copy_start) \
    F(GOMP_single_copy_end) F(GOMP_loop_end) F(GOMP_loop_end_nowait) F(GOMP_parallel_sections) \
    F(GOMP_sections_start) F(GOMP_sections_next) F(GOMP_sections_end) F(GOMP_sections_end_nowait) \
    LOOPS(F, GOMP_parallel_loop_, ) LOOPS(F, GOMP_loop_, _start) LOOPS(F, GOMP_loop_, _next) \
    LOOPS(F, GOMP_loop_ull_, _start) LOOPS(F, GOMP_loop_ull_, _next)
#define CALLED(F) \
    F(GOMP_parallel_start) F(GOMP_parallel_end) F(omp_get_thread_num) F(omp_get_max_threads) \
    F(omp_set_num_threads) F(omp_get_dynamic) F(omp_set_dynamic) F(omp_get_level) \
    F(omp_get_num_procs) F(omp_get_num_threads)

/* Prefixes of the names of functions that do not depend on the team. */
static const char *const HARMLESS[] = {
    "GOMP_critical_", "GOMP_atomic_", "GOMP_taskwait", "GOMP_taskyield", "GOMP_taskgroup_start",
    "GOMP_taskgroup_end", "omp_get_thread_num", "omp_get_max_", "omp_set_num_threads",
    "omp_get_num_procs", "omp_get_wti", "omp_get_thread_limit", "omp_get_dynamic",
    "omp_set_dynamic", "omp_get_nested", "omp_init_", "omp_destroy_", "omp_set_lock",
    "omp_set_nest_lock", "omp_unset_", "omp_test_", "omp_get_num_threads", "omp_in_",
    "omp_get_level", "omp_get_active_level", "omp_get_team_size", "omp_get_ancestor_thread_num",
};

#define FIELD(name) void *name;
static struct { REPLACED(FIELD) CALLED(FIELD) } libgomp;
/* Calls the original of a replaced function, or a function whose result is at most an `int`. */
#define ORIGINAL(name) ((__typeof__(&name))libgomp.name)
#define CALL(name, ...) ((int (*)())libgomp.name)(__VA_ARGS__)

/* Returns whether the calling thread's innermost region is not one of libgomp. */
static bool is_replaced(void) { return self.task.size && CALL(omp_get_level) == 1; }

/* Barriers */

static void sleep_unless(uint64_t phase) {
    TEAM->has_sleepers = true;
    uint64_t released = TEAM->released;
    if (released < phase)
        system_call(SYS_futex, &TEAM->released, FUTEX_WAIT_PRIVATE, (uint32_t)released, 0);
}

static void wake_sleepers(void) {
    system_call(SYS_futex, &TEAM->released, FUTEX_WAKE_PRIVATE, INT32_MAX, 0);
}

/* Advances the thread by `count` phases, and returns whether its node must report that. A `site` of
 * zero marks a join. */
static bool arrive(uint64_t count, uintptr_t site) {
    /* `all` becomes the lowest phase of the team, and `local` that of this node's threads. */
    uint64_t phase = self.phase += count, all = phase, local = phase, released = TEAM->released;
    TEAM->slots[self.task.id].site = site;
    TEAM->slots[self.task.id].phase = phase;
    for (struct slot *it = TEAM->slots; it < TEAM->slots + TEAM->size && local > released; it++) {
        uint64_t arrived = it->phase;
        if (arrived < all) all = arrived;
        if (arrived < local && !it->is_remote) local = arrived;
    }
    if (all > released) {
        while (all > released && !atomic_compare_exchange_weak(&TEAM->released, &released, all)) {}
        /* After a move, this copy can know that the threads of other nodes have arrived. The call
         * then makes the node report the arrival, although the thread will not sleep. */
        if (atomic_exchange(&TEAM->has_sleepers, false) || local > TEAM->reported) wake_sleepers();
    }
    return local > TEAM->reported;
}

static void synchronize(uint64_t count, uintptr_t site) {
    /* The last thread of a node sleeps immediately, which makes the node report its arrival. */
    int spins = arrive(count, site) || !TEAM->may_spin ? 0 : SPINS;
    for (; TEAM->released < self.phase; spins -= spins > 0)
        spins > 0 ? spin_hint() : sleep_unless(self.phase);
}

/* Waits until the team has completed the tasks that it has created, or else until it has advanced
 * by `count` phases. Returns whether there were tasks.
 *
 * A thread that creates the region's first task skips two phases. That releases the others from a
 * barrier as well as from the next fork, and they continue in libgomp's barrier. */
static bool complete_phase(uint64_t count, uintptr_t site) {
    if (!self.task.has_tasks) {
        uint64_t phase = self.phase;
        synchronize(count, site);
        if (task_phase.value != phase) return false;
        self.task.has_tasks = true;
        arrive(2 - count, 1);
    }
    return CALL(GOMP_barrier), true;
}

static void barrier(void *site) { complete_phase(1, (uintptr_t)site); }

static void complete_region(uint64_t count, uintptr_t site) {
    if (complete_phase(count, site)) synchronize(count, site);
    self.task.has_tasks = false;
}

#define BARRIER(name) \
    static void name(void) { \
        is_replaced() ? barrier(__builtin_return_address(0)) : ORIGINAL(name)(); \
    }
BARRIER(GOMP_barrier) BARRIER(GOMP_loop_end) BARRIER(GOMP_sections_end)

/* The primary thread executes every `single` construct. */
static bool GOMP_single_start(void) {
    return is_replaced() ? self.task.id == 0 : ORIGINAL(GOMP_single_start)();
}

static void *GOMP_single_copy_start(void) {
    if (!is_replaced()) return ORIGINAL(GOMP_single_copy_start)();
    if (self.task.id == 0) return NULL;
    barrier(__builtin_return_address(0));
    return (void *)copied.value;
}

static void GOMP_single_copy_end(void *data) {
    if (!is_replaced()) return ORIGINAL(GOMP_single_copy_end)(data);
    copied.value = (uintptr_t)data;
    barrier(__builtin_return_address(0));
}

/* Dynamic loops
 *
 * Each thread starts with a contiguous share of the units, and then steals the upper half of
 * another share (Subramaniam and Eager, "Affinity scheduling of unbalanced workloads", SC 1994).
 * A share is one word: the loop's number, its next unit, and its end. A monotonic loop must not go
 * backwards, so it uses a shared counter instead.
 */

/* Divides a loop into units of `chunk` iterations, or of a multiple if there would be too many. */
static struct loop divide(bool is_up, bool is_empty, uint64_t start, uint64_t end,
                          uint64_t increment, uint64_t chunk, const char *schedule) {
    if (is_empty) return (struct loop){0};
    uint64_t last = ((is_up ? end - start : start - end) - 1) / (is_up ? increment : -increment);
    uint64_t units_max = strstr(schedule, "guided") ? GUIDED_UNITS * (TEAM->size | 1) : UNITS_MAX;
    if (chunk == 0) chunk = 1;
    chunk *= last / chunk / units_max + 1;
    bool is_monotonic = !strstr(schedule, "nonmonotonic");
    return (struct loop){start, end, chunk * increment, last / chunk + 1, is_monotonic};
}

static uint64_t share(uint64_t next, uint64_t end) { return self.loops << 48 | next << 24 | end; }

static void begin_loop(struct loop loop) {
    struct task *task = &self.task;
    task->loop = loop;
    task->stage = loop.units ? FIRST_UNIT : NO_UNITS;
    if (!loop.units) return;
    if (loop.is_monotonic) {
        task->first_unit = self.units;
        self.units += loop.units;
    } else {
        uint64_t first = loop.units * task->id / task->size;
        uint64_t end = loop.units * (task->id + 1) / task->size;
        /* GCC's code for `lastprivate` requires that no unit follows the last one. */
        task->last_unit = task->id + 1 == task->size ? --end : UINT64_MAX;
        task->first_unit = first;
        if (first == end) task->stage = OWN_UNITS;
        self.loops++;
        shares[task->id].value = share(first + (first < end), end);
    }
}

/* Takes the next unit of a thread's share if that is the caller, and otherwise the upper half. */
static bool take(unsigned owner, uint64_t *unit) {
    for (uint64_t old = shares[owner].value;;) {
        uint64_t next = old >> 24 & UNITS_MAX, end = old & UNITS_MAX;
        /* The share belongs to another loop, or is empty. */
        if (old != share(next, end) || next == end) return false;
        bool is_own = owner == self.task.id;
        *unit = is_own ? next : (next + end) / 2;
        uint64_t rest = is_own ? share(next + 1, end) : share(next, *unit);
        if (!atomic_compare_exchange_weak(&shares[owner].value, &old, rest)) continue;
        if (!is_own) shares[self.task.id].value = share(*unit + 1, end);
        return true;
    }
}

static bool next_unit(uint64_t *unit) {
    struct task *task = &self.task;
    if (task->stage == NO_UNITS) return false;
    if (task->loop.is_monotonic) {
        uint64_t next = counter.value;
        while (next < self.units && !atomic_compare_exchange_weak(&counter.value, &next, next + 1))
            continue;
        *unit = next - task->first_unit;
        return next < self.units;
    }
    *unit = task->first_unit;
    if (task->stage == FIRST_UNIT) return task->stage = OWN_UNITS, true;
    /* Try the thread's own share, and then steal from those at distances 1, 2, 4 and so on. */
    for (unsigned distance = 0; distance < task->size; distance = distance ? 2 * distance : 1)
        if (take((task->id + distance) % task->size, unit)) return true;
    task->stage = NO_UNITS;
    return (*unit = task->last_unit) != UINT64_MAX;
}

static bool next_range(uint64_t *start, uint64_t *end) {
    struct loop *loop = &self.task.loop;
    uint64_t unit;
    if (!next_unit(&unit)) return false;
    *start = loop->start + unit * loop->step;
    *end = unit + 1 == loop->units ? loop->end : *start + loop->step;
    return true;
}

static struct loop sections(unsigned count) { return (struct loop){.units = count}; }

static unsigned GOMP_sections_next(void) {
    if (!is_replaced()) return ORIGINAL(GOMP_sections_next)();
    uint64_t unit;
    return next_unit(&unit) ? unit + 1 : 0;
}

static unsigned GOMP_sections_start(unsigned count) {
    if (!is_replaced()) return ORIGINAL(GOMP_sections_start)(count);
    begin_loop(sections(count));
    return GOMP_sections_next();
}

#define NO_WAIT(name) \
    static void name(void) { \
        if (!is_replaced()) ORIGINAL(name)(); \
    }
NO_WAIT(GOMP_loop_end_nowait) NO_WAIT(GOMP_sections_end_nowait)

#define SIGNED_LOOP(name) \
    divide(by > 0, by > 0 ? from >= to : from <= to, from, to, by, chunk, #name)
#define START(name) \
    static bool name(long from, long to, long by, long chunk, uint64_t *start, uint64_t *end) { \
        if (!is_replaced()) return ORIGINAL(name)(from, to, by, chunk, start, end); \
        begin_loop(SIGNED_LOOP(name)); \
        return next_range(start, end); \
    }
#define UNSIGNED_START(name) \
    static bool name(bool is_up, uint64_t from, uint64_t to, uint64_t by, uint64_t chunk, \
                     uint64_t *start, uint64_t *end) { \
        if (!is_replaced()) return ORIGINAL(name)(is_up, from, to, by, chunk, start, end); \
        begin_loop(divide(is_up, is_up ? from >= to : from <= to, from, to, by, chunk, #name)); \
        return next_range(start, end); \
    }
#define NEXT(name) \
    static bool name(uint64_t *start, uint64_t *end) { \
        return is_replaced() ? next_range(start, end) : ORIGINAL(name)(start, end); \
    }
LOOPS(START, GOMP_loop_, _start) LOOPS(UNSIGNED_START, GOMP_loop_ull_, _start)
LOOPS(NEXT, GOMP_loop_, _next) LOOPS(NEXT, GOMP_loop_ull_, _next)

/* Teams and regions */

/* The settings of all threads share a page, so they are written only if they change. */
static void set_max_threads(int count) {
    if (CALL(omp_get_max_threads) != count) CALL(omp_set_num_threads, count);
}

static void run_body(const struct region *region) {
    begin_loop(region->loop);
    region->body(region->data);
}

/* Makes the node of each thread known, and rebuilds the tree of nodes. */
static void announce_team(uint64_t size) {
    TEAM->size = size;
    system_call(SYS_futex, &TEAM->size, FUTEX_WAKE_PRIVATE, 0, 0);
}

/* Returns the primary thread to its own node, where it takes part in the barriers. */
static void leave_serial_code(void) {
    if (atomic_exchange(&TEAM->serial, PARALLEL) == SERIAL_ELSEWHERE) announce_team(TEAM->size);
}

/* Runs the program's regions in a thread other than the primary, until one has no body. */
static void serve(void *phase) {
    self.task = (struct task){.id = CALL(omp_get_thread_num), .size = CALL(omp_get_num_threads)};
    self.phase = (uintptr_t)phase;
    /* `start_team` collects the thread ids from `shares` between the two barriers. */
    shares[self.task.id].value = system_call(SYS_gettid, NULL, 0, 0, 0);
    CALL(GOMP_barrier);
    CALL(GOMP_barrier);
    /* These threads do not wait at a join, so they arrive at the next fork immediately. */
    for (synchronize(1, 1); TEAM->region.body;) {
        struct region region = TEAM->region;
        self.loops = region.loops;
        self.units = region.units;
        set_max_threads(region.max_threads);
        run_body(&region);
        complete_region(2, (uintptr_t)region.body);
    }
    self.task.size = 0;
}

/* Moves the primary thread into or out of libgomp's region. */
static void switch_context(void) {
    char current[CONTEXT_BYTES];
    memcpy(current, self.context, self.context_bytes);
    memcpy(self.context, self.other_context, self.context_bytes);
    memcpy(self.other_context, current, self.context_bytes);
}

/* Returns the threads to libgomp. */
static void stop_team(void) {
    if (!TEAM->size) return;
    int max_threads = CALL(omp_get_max_threads), is_dynamic = CALL(omp_get_dynamic);
    switch_context();
    leave_serial_code();
    TEAM->region.body = NULL;
    synchronize(1, 1);
    CALL(GOMP_parallel_end);
    announce_team(0);
    CALL(omp_set_num_threads, max_threads);
    CALL(omp_set_dynamic, is_dynamic);
}

static void start_team(unsigned requested_size) {
    int max_threads = CALL(omp_get_max_threads);
    CALL(GOMP_parallel_start, serve, (void *)self.phase, self.requested_size = requested_size);
    /* Each thread passes its id in `shares`, and the others wait until the second barrier. */
    shares[0].value = system_call(SYS_gettid, NULL, 0, 0, 0);
    CALL(GOMP_barrier);
    unsigned size = CALL(omp_get_num_threads);
    for (unsigned id = 0; id < size; id++) {
        TEAM->slots[id].phase = self.phase;
        TEAM->slots[id].tid = atomic_exchange(&shares[id].value, 0);
        TEAM->slots[id].is_remote = false;
    }
    TEAM->reported = UINT64_MAX;
    TEAM->may_spin = (int)size <= CALL(omp_get_num_procs);
    announce_team(size);
    CALL(GOMP_barrier);
    /* Only libgomp knows the settings for nested regions. */
    self.is_disabled = CALL(omp_get_max_threads) != max_threads;
    switch_context();
    CALL(omp_set_num_threads, max_threads);
    CALL(omp_set_dynamic, false);
    if (self.is_disabled) stop_team();
}

static bool is_serial(void) { return self.is_primary && CALL(omp_get_level) == 0; }

static bool redirect_imports(void);

/* Returns the size of the team that runs a region, or zero if libgomp must run it. */
static unsigned prepare_team(unsigned size) {
    if (!is_serial() || self.is_disabled) return 0;
    if (size == 0) size = CALL(omp_get_max_threads);
    if (size == 1) return 0;
    bool is_possible = size <= THREADS_MAX && !CALL(omp_get_dynamic);
    if (size != self.requested_size || !is_possible || has_new_objects.value) stop_team();
    if (!TEAM->size && is_possible) {
        has_new_objects.value = false;
        self.is_disabled = ++self.starts > STARTS_MAX || !redirect_imports();
        if (!self.is_disabled) start_team(size);
    }
    return TEAM->size;
}

static __attribute__((noinline)) void fork_and_join(const struct region *region) {
    leave_serial_code();
    TEAM->region = *region;
    synchronize(1, (uintptr_t)region->body);
    run_body(region);
    complete_region(1, 0);
    TEAM->serial = SERIAL;
}

/* Makes `malloc` reuse the temporary arrays of an iteration instead of unmapping them, unless the
 * user has configured it. A change of the mappings involves all nodes, and discards their pages. */
static void retain_freed_memory(void) {
    const char *tunables = getenv("GLIBC_TUNABLES");
    if (getenv("MALLOC_TRIM_THRESHOLD_") || getenv("MALLOC_MMAP_THRESHOLD_") ||
        (tunables && strstr(tunables, "glibc.malloc.")))
        return;
    /* This is the highest threshold that glibc chooses by itself. */
    mallopt(M_MMAP_THRESHOLD, 32 << 20);
    mallopt(M_TRIM_THRESHOLD, 256 << 20);
}

/* Runs a region, unless libgomp must do so. */
static bool run_region(unsigned size, struct region region) {
    if (!(size = prepare_team(size))) return false;
    if (++self.regions == SETUP_REGIONS) retain_freed_memory();
    self.task = (struct task){.size = size};
    region.max_threads = CALL(omp_get_max_threads);
    switch_context();
    set_max_threads(region.max_threads);
    region.loops = self.loops;
    region.units = self.units;
    /* The other threads read the caller's stack frame, so its page must not change meanwhile. */
    struct region *below = __builtin_alloca(PAGE_BYTES + sizeof region);
    *below = region;
    fork_and_join(below);
    switch_context();
    self.task.size = 0;
    if (has_new_objects.value) stop_team();
    return true;
}

#define REGION(name, loop_of_region, ...) \
    if (!run_region(size, (struct region){.body = body, .data = data, .loop = loop_of_region})) \
        ORIGINAL(name)(body, data, size, __VA_ARGS__);

static void GOMP_parallel(void (*body)(void *), void *data, unsigned size, unsigned flags) {
    REGION(GOMP_parallel, sections(0), flags)
}

static void GOMP_parallel_sections(void (*body)(void *), void *data, unsigned size, unsigned count,
                                   unsigned flags) {
    REGION(GOMP_parallel_sections, sections(count), count, flags)
}

#define PARALLEL_LOOP(name) \
    static void name(void (*body)(void *), void *data, unsigned size, long from, long to, long by, \
                     long chunk, unsigned flags) { \
        REGION(name, SIGNED_LOOP(name), from, to, by, chunk, flags) \
    }
LOOPS(PARALLEL_LOOP, GOMP_parallel_loop_, )

/* POSIX barriers
 *
 * A distributed thread waits at the node that manages the barrier's futex, and does not write the
 * barrier. That node counts only the threads that are blocked there, so it has no lasting state.
 * At home the call fails, and the thread enters glibc's barrier. The others then have to follow it,
 * so the manager refuses them once such a thread sleeps.
 */

enum { FUTEX_BARRIER = 64 };

/* The beginning of `struct pthread_barrier` since glibc 2.23. Threads sleep on `round`. */
struct barrier {
    _Atomic uint32_t entered, round, count, is_shared;
};

static int wait_at_barrier(pthread_barrier_t *opaque) {
    struct barrier *it = (struct barrier *)opaque;
    long result = -EAGAIN;
    while ((result == -EAGAIN || result == -EINTR) && !it->is_shared && it->entered % it->count == 0)
        result = system_call(SYS_futex, &it->round, FUTEX_BARRIER, it->count, 0);
    return result < 0 ? pthread_barrier_wait(opaque) : result * PTHREAD_BARRIER_SERIAL_THREAD;
}

static bool has_known_barriers(void) {
    union {
        pthread_barrier_t opaque;
        uint32_t words[4];
    } probe;
    memset(&probe, -1, sizeof probe);
    return pthread_barrier_init && pthread_barrier_init(&probe.opaque, NULL, 7) == 0 &&
           memcmp(probe.words, (uint32_t[]){0, 0, 7, 0}, sizeof probe.words) == 0;
}

/* Redirection */

static __attribute__((used)) void before_task(void) {
    if (!is_replaced() || self.task.has_tasks) return;
    self.task.has_tasks = true;
    task_phase.value = self.phase;
    arrive(2, 1);
}

/* A new library may create tasks, and needs the team's threads for its own regions. So does
 * libgomp's destructor for the primary thread. */
static __attribute__((used)) void leave_region(void) {
    has_new_objects.value = true;
    is_serial() ? stop_team() : before_task();
}

/* A hook jumps to its target, because `dlopen` depends on its caller's address. */
#define TASK_HOOK(name) \
    static __attribute__((used)) void *original_##name; \
    HOOK(name, before_task, THROUGH_POINTER(original_##name))
HOOK(dlopen, leave_region, IMPORTED(dlopen))
HOOK(pthread_exit, leave_region, IMPORTED(pthread_exit) "; .weak pthread_exit")
TASK_HOOK(GOMP_task) TASK_HOOK(GOMP_taskloop) TASK_HOOK(GOMP_taskloop_ull)

#define HOOK_ENTRY(name) {#name, hook_##name},
#define ENTRY(name) {#name, name},
static const struct {
    const char *name;
    void *function;
} REPLACEMENTS[] = {
    REPLACED(ENTRY)
    HOOK_ENTRY(dlopen) HOOK_ENTRY(pthread_exit) HOOK_ENTRY(GOMP_task) HOOK_ENTRY(GOMP_taskloop)
    HOOK_ENTRY(GOMP_taskloop_ull)
};

#define EACH(it, array) for (__typeof__(&*array) it = array; it < (&array)[1]; it++)

static bool starts_with(const char *name, const char *prefix) {
    return strncmp(name, prefix, strlen(prefix)) == 0;
}

/* Returns whether an import is acceptable, and sets its `replacement` if there is one. */
static bool examine_openmp(const char *name, void **replacement) {
    EACH(it, REPLACEMENTS)
        if (*name == *it->name && strcmp(name, it->name) == 0)
            return *replacement = it->function, true;
    EACH(it, HARMLESS) if (*name == **it && starts_with(name, *it)) return true;
    return !starts_with(name, "GOMP_") && !starts_with(name, "omp_") &&
           !starts_with(name, "__kmpc_");
}

static bool examine_pthreads(const char *name, void **replacement) {
    if (*name == 'p' && strcmp(name, "pthread_barrier_wait") == 0) *replacement = wait_at_barrier;
    return true;
}

/* A pass over the imports of all objects. It changes their relocations if `redirects` is set. */
struct pass {
    bool (*examine)(const char *name, void **replacement);
    bool redirects;
};

/* Returns nonzero if an object has an unacceptable import. */
static int visit(struct dl_phdr_info *object, size_t size, void *argument) {
    const struct pass *pass = argument;
    uintptr_t base = object->dlpi_addr, tags[DT_NUM] = {0}, read_only = 0, read_only_end = 0;
    const Elf64_Phdr *headers = object->dlpi_phdr;
    for (const Elf64_Phdr *it = headers; it < headers + object->dlpi_phnum; it++) {
        uintptr_t start = base + it->p_vaddr;
        /* Skip this library and libgomp. */
        if (it->p_type == PT_LOAD && ((uintptr_t)visit - start < it->p_memsz ||
                                      (uintptr_t)libgomp.GOMP_parallel - start < it->p_memsz))
            return 0;
        if (it->p_type == PT_GNU_RELRO) {
            read_only = start & -PAGE_BYTES;
            read_only_end = (start + it->p_memsz) & -PAGE_BYTES;
        }
        for (Elf64_Dyn *tag = (void *)start; it->p_type == PT_DYNAMIC && tag->d_tag; tag++)
            if (tag->d_tag < DT_NUM) tags[tag->d_tag] = tag->d_un.d_val;
    }
    /* glibc has relocated these addresses, unless the dynamic section is read-only. */
#define ADDRESS(tag) (void *)(tags[tag] + (tags[tag] < base ? base : 0))
    const Elf64_Sym *symbols = ADDRESS(DT_SYMTAB);
    const Elf64_Rela *tables[] = {ADDRESS(DT_RELA), ADDRESS(DT_JMPREL)};
    size_t counts[] = {tags[DT_RELASZ] / sizeof **tables, tags[DT_PLTRELSZ] / sizeof **tables};
    for (int table = 0; table < 2; table++)
        for (const Elf64_Rela *it = tables[table]; it < tables[table] + counts[table]; it++) {
            const Elf64_Sym *symbol = &symbols[ELF64_R_SYM(it->r_info)];
            void *replacement = NULL, **target = (void **)(base + it->r_offset);
            if (symbol == symbols || symbol->st_shndx != SHN_UNDEF) continue;
            if (!pass->examine((char *)ADDRESS(DT_STRTAB) + symbol->st_name, &replacement)) return 1;
            if (replacement && tags[DT_TEXTREL]) return 1;
            if (!replacement || !pass->redirects || *target == replacement) continue;
            void *page = (void *)((uintptr_t)target & -PAGE_BYTES);
            bool is_read_only = (uintptr_t)page - read_only < read_only_end - read_only;
            int access = PROT_READ | PROT_WRITE;
            if (is_read_only && system_call(SYS_mprotect, page, PAGE_BYTES, access, 0)) return 1;
            *target = replacement;
            if (is_read_only) system_call(SYS_mprotect, page, PAGE_BYTES, PROT_READ, 0);
        }
    return (void)size, 0;
}

/* Returns nonzero if `object` is libgomp, and `switch_context` can exchange its TLS block. */
static int find_context(struct dl_phdr_info *object, size_t size, void *unused) {
    bool is_libgomp = false;
    size_t bytes = 0;
    const Elf64_Phdr *headers = object->dlpi_phdr;
    for (const Elf64_Phdr *it = headers; it < headers + object->dlpi_phnum; it++) {
        uintptr_t offset = (uintptr_t)libgomp.GOMP_parallel - object->dlpi_addr - it->p_vaddr;
        is_libgomp |= it->p_type == PT_LOAD && offset < it->p_memsz;
        /* The other version starts as zeros. */
        if (it->p_type == PT_TLS && !it->p_filesz) bytes = it->p_memsz;
    }
    self.context = object->dlpi_tls_data;
    self.context_bytes = bytes;
    return (void)size, (void)unused, is_libgomp && self.context && bytes && bytes <= CONTEXT_BYTES;
}

static bool redirect_imports(void) {
    return !dl_iterate_phdr(visit, &(struct pass){examine_openmp, false}) &&
           !dl_iterate_phdr(visit, &(struct pass){examine_openmp, true});
}

static __attribute__((constructor)) void initialize(void) {
    if (has_known_barriers()) dl_iterate_phdr(visit, &(struct pass){examine_pthreads, true});
    if (!dlopen || !dlsym) return;
    void *handle = dlopen("libgomp.so.1", RTLD_LAZY | RTLD_NOLOAD);
    /* Other runtimes, such as LLVM's, can be installed or loaded in the place of libgomp. */
    bool is_libgomp = handle && !dlsym(RTLD_DEFAULT, "__kmpc_fork_call") &&
                      dlsym(RTLD_DEFAULT, "GOMP_parallel") == dlsym(handle, "GOMP_parallel");
#define FIND(name) libgomp.name = dlsym(handle, #name);
    if (is_libgomp) {
        REPLACED(FIND) CALLED(FIND)
        int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED_NOREPLACE;
        long mapped = system_call(SYS_mmap, TEAM, sizeof *TEAM, PROT_READ | PROT_WRITE, flags);
        original_GOMP_task = dlsym(handle, "GOMP_task");
        original_GOMP_taskloop = dlsym(handle, "GOMP_taskloop");
        original_GOMP_taskloop_ull = dlsym(handle, "GOMP_taskloop_ull");
        self.is_primary =
            mapped == (long)TEAM && dl_iterate_phdr(find_context, NULL) && redirect_imports();
    }
    /* The program must not find an error message from the lookups. */
    dlerror();
}

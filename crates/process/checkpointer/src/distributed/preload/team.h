/* The state of a team of threads, and its barrier.
 *
 * The threads synchronize through `struct team`, which openmp.rs describes. A thread may move to
 * another copy of that structure between any two instructions.
 */

enum {
    THREADS_MAX = 1021,
    /* Number of spin loop iterations before a thread sleeps. */
    SPINS = 1 << 16,
    /* Maximum size of the runtime's thread-local variables. */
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
    uint64_t max_threads;
    /* The address of the region's code, by which the nodes recognize the region. */
    uint64_t site, padding[5];
};

struct slot {
    _Atomic uint64_t phase, site, tid, is_remote, padding[4];
};

/* The state of the primary thread. Only in serial code may it run on another thread's node. */
enum { PARALLEL, SERIAL, SERIAL_ELSEWHERE };

struct team {
    _Atomic uint64_t released, has_sleepers, reported, may_spin, size, serial, home_cpus, padding;
    struct region region;
    struct slot slots[THREADS_MAX];
};

#define TEAM ((struct team *)0x554001000000)
_Static_assert(sizeof *TEAM == 64 << 10, "see openmp.rs");

/* A thread's state in a region. Its `size` is zero between regions. */
struct task {
    unsigned id, size;
    /* Set once the team has created tasks, which only the runtime's barrier executes. */
    bool has_tasks;
    /* Set while the thread is in a loop that the runtime schedules. */
    bool is_in_runtime_loop;
    /* Set while the thread holds the lock of a reduction. */
    bool is_reducing;
    struct loop loop;
    /* The counter's value at which a monotonic loop starts, or the unit that is executed last. */
    uint64_t first_unit, last_unit;
    enum { FIRST_UNIT, OWN_UNITS, NO_UNITS } stage;
};

static __thread __attribute__((tls_model("initial-exec"))) struct {
    struct task task;
    uint64_t phase, loops, units;
    /* The `num_threads` clause of the thread's next region, if that is passed in advance. */
    int next_size;
    /* The remaining fields are those of the primary thread. */
    bool is_primary, is_disabled, is_scanning;
    unsigned requested_size;
    /* Number of teams that have been started, and of regions with more than one thread. */
    uint64_t starts, regions;
    /* The runtime's thread-local variables, and the version of them that is not in use. */
    char *context, other_context[CONTEXT_BYTES];
    size_t context_bytes;
} self;

/* Each of these has a page of its own. */
static struct __attribute__((aligned(PAGE_BYTES))) {
    _Atomic uint64_t value;
} shares[THREADS_MAX], counter, copied, task_phase, must_restart;

/* Returns whether the calling thread's innermost region is not one of the runtime. */
static bool is_replaced(void) { return self.task.size && CALL(omp_get_level) == 1; }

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
 * barrier as well as from the next fork, and they continue in the runtime's barrier. */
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

/* Must precede the creation of a task. See `complete_phase`. */
static __attribute__((used)) void before_task(void) {
    if (!is_replaced() || self.task.has_tasks) return;
    self.task.has_tasks = true;
    task_phase.value = self.phase;
    arrive(2, 1);
}

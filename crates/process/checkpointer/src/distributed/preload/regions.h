/* Starts and stops the team, and runs the program's parallel regions in it.
 *
 * The threads remain the runtime's. They stay in one region of the runtime, in which they run all
 * regions of the program. Thread numbers, locks, thread-private data and nested regions therefore
 * need no replacement, and the runtime can take over again between two regions. While the primary
 * thread runs serial code, the runtime's thread-local state is exchanged for that of a thread
 * outside any region. Calls that have not been redirected, such as those through `dlsym`, therefore
 * work as usual.
 */

enum {
    /* Starting a team takes milliseconds. After this many starts, the runtime therefore runs the
     * regions, except for one further start per `REGIONS_PER_START`. */
    STARTS_MAX = 16,
    REGIONS_PER_START = 256,
    /* Number of regions after which a program is assumed to have allocated its lasting data. */
    SETUP_REGIONS = 16,
};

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
        complete_region(2, region.site);
    }
    self.task.size = 0;
}

/* Moves the primary thread into or out of the runtime's region. */
static void switch_context(void) {
    char current[CONTEXT_BYTES];
    memcpy(current, self.context, self.context_bytes);
    memcpy(self.context, self.other_context, self.context_bytes);
    memcpy(self.other_context, current, self.context_bytes);
}

/* Returns the threads to the runtime. */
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

/* Sets the maximum depth of nested regions for serial code. */
static void set_nesting(bool is_nested, int levels) {
    if (is_nested) ((void (*)(int))original_omp_set_nested)(true);
    if (CALL(omp_get_max_active_levels) != levels)
        ((void (*)(int))original_omp_set_max_active_levels)(levels);
}

static void start_team(unsigned requested_size) {
    int max_threads = CALL(omp_get_max_threads), levels = CALL(omp_get_max_active_levels);
    /* Old versions of libgomp have a separate flag. LLVM's runtime warns if that is queried. */
    bool is_nested = !runtime.__kmpc_fork_call && CALL(omp_get_nested);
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
    /* The runtime counts the CPUs of all nodes, and each node corrects its own copy. */
    TEAM->may_spin = size <= (TEAM->home_cpus ? TEAM->home_cpus : CALL(omp_get_num_procs) + 0U);
    announce_team(size);
    CALL(GOMP_barrier);
    /* Only the runtime knows the settings for nested regions. */
    self.is_disabled = CALL(omp_get_max_threads) != max_threads;
    switch_context();
    /* The runtime may identify its threads by other means than its thread-local variables. */
    self.is_disabled |= CALL(omp_get_level) != 0;
    CALL(omp_set_num_threads, max_threads);
    CALL(omp_set_dynamic, false);
    set_nesting(is_nested, levels);
    if (self.is_disabled) stop_team();
}

static bool is_serial(void) { return self.is_primary && CALL(omp_get_level) == 0; }

/* Like `is_replaced`, for the start of a loop.
 *
 * When `omp_set_num_threads` shrinks a team of LLVM's runtime, that runtime divides the loops of
 * serial code by the new size until the end of its next region, and skips the other parts. The
 * team's regions do not count for that, so an empty one runs first. */
static bool is_replaced_at_loop_start(void) {
    if (runtime.__kmpc_fork_call && TEAM->size && is_serial()) {
        CALL(GOMP_parallel_start, NULL, NULL, 1);
        CALL(GOMP_parallel_end);
    }
    return is_replaced();
}

static bool redirect_imports(void);
static bool find_context(void);

/* Returns the size of the team that runs a region, or zero if the runtime must run it. */
static unsigned prepare_team(unsigned size) {
    if (!is_serial() || self.is_disabled) return 0;
    if (size == 0) size = CALL(omp_get_max_threads);
    if (size == 1) return 0;
    bool is_possible = size <= THREADS_MAX && !CALL(omp_get_dynamic);
    if (size != self.requested_size || !is_possible || must_restart.value) stop_team();
    bool may_start = self.starts < STARTS_MAX + ++self.regions / REGIONS_PER_START;
    if (!TEAM->size && is_possible && may_start) {
        self.starts++;
        must_restart.value = false;
        self.is_disabled = !redirect_imports() || !find_context();
        if (!self.is_disabled) start_team(size);
    }
    return TEAM->size;
}

static __attribute__((noinline)) void fork_and_join(const struct region *region) {
    leave_serial_code();
    TEAM->region = *region;
    synchronize(1, region->site);
    run_body(region);
    complete_region(1, 0);
    TEAM->serial = SERIAL;
}

/* Returns whether the environment has settings for glibc's `malloc`. */
static bool is_malloc_configured(void) {
    const char *tunables = getenv("GLIBC_TUNABLES");
    return getenv("MALLOC_TRIM_THRESHOLD_") || getenv("MALLOC_MMAP_THRESHOLD_") ||
           getenv("MALLOC_PERTURB_") || (tunables && strstr(tunables, "glibc.malloc."));
}

/* Makes `malloc` reuse the temporary arrays of an iteration instead of unmapping them, unless the
 * user has configured it. A change of the mappings involves all nodes, and discards their pages. */
static void retain_freed_memory(void) {
    if (!mallopt || is_malloc_configured()) return;
    /* This is the highest threshold that glibc chooses by itself. */
    mallopt(M_MMAP_THRESHOLD, 32 << 20);
    mallopt(M_TRIM_THRESHOLD, 256 << 20);
}

/* Runs a region, unless the runtime must do so. */
static bool run_region(unsigned size, struct region region) {
    if (!(size = prepare_team(size))) return false;
    if (self.regions == SETUP_REGIONS) retain_freed_memory();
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
    if (must_restart.value) stop_team();
    return true;
}

/* A new library may create tasks, and needs the team's threads for its own regions. So does the
 * runtime's destructor for the primary thread. A changed setting applies to the next team. */
static __attribute__((used)) void leave_region(void) {
    if (!runtime.object.dlpi_phnum) return;
    must_restart.value = true;
    if (TEAM->size) is_serial() ? stop_team() : before_task();
}

/* The child of a `fork` has lost the team's threads. LLVM's runtime then starts new ones. */
static void forget_team(void) {
    self.is_disabled = true;
    TEAM->size = 0;
}

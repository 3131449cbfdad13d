/* The adapter for code from Clang, Flang and Intel's compilers.
 *
 * Nearly every function takes a source location, and the runtime's *global thread id* (`gtid`) of
 * the caller. The primary thread has another id in serial code while a team exists, but the
 * generated code looks its id up only once per function. The id is therefore always replaced.
 */

/* The beginning of `ident_t`. */
struct location {
    int32_t reserved, flags;
};
/* The flag of a reduction for which the compiler has generated atomic operations. */
enum { HAS_ATOMIC_REDUCTION = 0x10 };

static int current_gtid(const struct location *at) { return CALL(__kmpc_global_thread_num, at); }

/* Calls the original function with the caller's current id. */
#define FORWARD(name, ...) ORIGINAL(name)(at, current_gtid(at), ##__VA_ARGS__)
#define CALLER const struct location *at, __attribute__((unused)) int gtid

/* These functions have at most nine further arguments, none of which is a floating-point number. */
#define FORWARDED(name) \
    static long name(CALLER, long a, long b, long c, long d, long e, long f, long g, long h, \
                     long i) { \
        return FORWARD(name, a, b, c, d, e, f, g, h, i); \
    }
KMPC_FORWARDED(FORWARDED)

/* Parallel regions */

/* A call of a region's outlined function. */
struct microtask {
    const struct location *at;
    void *function;
    /* The variables that the region shares. */
    void **variables;
    int count;
};

static void run_microtask(void *data) {
    const struct microtask *task = data;
    int gtid = current_gtid(task->at), thread_number = self.task.id;
    void *arguments[2 + task->count + REGISTER_ARGUMENTS];
    arguments[0] = &gtid;
    arguments[1] = &thread_number;
    memcpy(arguments + 2, task->variables, task->count * sizeof *arguments);
    call_with_arguments(task->function, arguments, 2 + task->count);
}

static void __kmpc_push_num_threads(CALLER, int size) { (void)at, self.next_size = size; }

static void __kmpc_serialized_parallel(CALLER) {
    self.next_size = 0;
    FORWARD(__kmpc_serialized_parallel);
}

static void __kmpc_fork_call(const struct location *at, int count, void *function, ...) {
    /* The arguments of this call, in case the runtime must run the region. */
    void *arguments[3 + count + REGISTER_ARGUMENTS], **variables = arguments + 3;
    arguments[0] = (void *)at;
    arguments[1] = (void *)(long)count;
    arguments[2] = function;
    va_list list;
    va_start(list, function);
    for (int index = 0; index < count; index++) variables[index] = va_arg(list, void *);
    va_end(list);

    int size = self.next_size > 0 ? self.next_size : 0;
    self.next_size = 0;
    struct microtask task = {at, function, variables, count};
    struct region region = {run_microtask, &task, .site = (uintptr_t)function};
    if (run_region(size, region)) return;
    if (size) FORWARD(__kmpc_push_num_threads, size);
    call_with_arguments(runtime.__kmpc_fork_call, arguments, 3 + count);
}

/* Barriers, `single` and tasks */

static void __kmpc_barrier(CALLER) {
    is_replaced() ? barrier(__builtin_return_address(0)) : FORWARD(__kmpc_barrier);
}

/* The primary thread executes every `single` construct. */
static int __kmpc_single(CALLER) {
    return is_replaced() ? self.task.id == 0 : FORWARD(__kmpc_single);
}

static void __kmpc_end_single(CALLER) {
    if (!is_replaced()) FORWARD(__kmpc_end_single);
}

static void __kmpc_copyprivate(CALLER, size_t bytes, void *data, void (*copy)(void *, void *),
                               int is_source) {
    if (!is_replaced()) return FORWARD(__kmpc_copyprivate, bytes, data, copy, is_source);
    if (is_source) copied.value = (uintptr_t)data;
    barrier(copy);
    if (!is_source) copy(data, (void *)copied.value);
    barrier(__builtin_return_address(0));
}

/* Each task begins with this call. */
static void *__kmpc_omp_task_alloc(CALLER, int flags, size_t bytes, size_t shared, void *entry) {
    before_task();
    return FORWARD(__kmpc_omp_task_alloc, flags, bytes, shared, entry);
}

/* Reductions
 *
 * As in code from GCC, each thread adds its part to the shared variables.
 */

/* The results that tell the generated code how to do that. */
enum { REDUCE_PLAINLY = 1, REDUCE_ATOMICALLY = 2 };

static int begin_reduction(const struct location *at, void *lock) {
    if (at->flags & HAS_ATOMIC_REDUCTION) return REDUCE_ATOMICALLY;
    CALL(__kmpc_critical, at, current_gtid(at), lock);
    self.task.is_reducing = true;
    return REDUCE_PLAINLY;
}

static void end_reduction(const struct location *at, void *lock) {
    if (self.task.is_reducing) CALL(__kmpc_end_critical, at, current_gtid(at), lock);
    self.task.is_reducing = false;
}

#define REDUCE(name) \
    static int name(CALLER, int count, size_t bytes, void *data, void *combine, void *lock) { \
        if (!is_replaced()) return FORWARD(name, count, bytes, data, combine, lock); \
        return begin_reduction(at, lock); \
    }
REDUCE(__kmpc_reduce) REDUCE(__kmpc_reduce_nowait)

static void __kmpc_end_reduce_nowait(CALLER, void *lock) {
    is_replaced() ? end_reduction(at, lock) : FORWARD(__kmpc_end_reduce_nowait, lock);
}

static void __kmpc_end_reduce(CALLER, void *lock) {
    if (!is_replaced()) return FORWARD(__kmpc_end_reduce, lock);
    end_reduction(at, lock);
    barrier(__builtin_return_address(0));
}

/* Dynamic loops
 *
 * The bounds of a loop and of its chunks are inclusive here. The runtime schedules all loops other
 * than dynamic and guided ones, which is correct in the team's region too.
 */

/* Values of `enum sched_type`. */
enum { DYNAMIC = 35, GUIDED = 36, MONOTONIC = 1 << 29, NONMONOTONIC = 1 << 30 };

/* Begins a loop of the calling thread, unless the runtime must schedule it. */
static bool begin_dispatch(int type, bool is_empty, uint64_t first, uint64_t last, int64_t by,
                           int64_t chunk) {
    if (!is_replaced_at_loop_start()) return false;
    int kind = type & ~(MONOTONIC | NONMONOTONIC);
    self.task.is_in_runtime_loop = (kind != DYNAMIC && kind != GUIDED) || by != 1;
    if (self.task.is_in_runtime_loop) return false;
    struct schedule schedule = {chunk > 0 ? chunk : 1, kind == GUIDED, !(type & NONMONOTONIC)};
    begin_loop(divide(true, is_empty, first, last + 1, 1, schedule));
    return true;
}

#define DISPATCH(suffix, Counter, Step) \
    static void __kmpc_dispatch_init_##suffix(CALLER, int type, Counter first, Counter last, \
                                              Step by, Step chunk) { \
        if (!begin_dispatch(type, first > last, first, last, by, chunk)) \
            FORWARD(__kmpc_dispatch_init_##suffix, type, first, last, by, chunk); \
    } \
    static int __kmpc_dispatch_next_##suffix(CALLER, int *is_last, Counter *first, Counter *last, \
                                             Step *by) { \
        if (!is_replaced_loop()) \
            return FORWARD(__kmpc_dispatch_next_##suffix, is_last, first, last, by); \
        uint64_t start, end; \
        if (!next_range(&start, &end)) return false; \
        *first = start; \
        *last = end - 1; \
        if (by) *by = 1; \
        if (is_last) *is_last = end == self.task.loop.end; \
        return true; \
    }
DISPATCH(4, int32_t, int32_t) DISPATCH(4u, uint32_t, int32_t)
DISPATCH(8, int64_t, int64_t) DISPATCH(8u, uint64_t, int64_t)

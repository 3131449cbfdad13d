/* The adapter for code from GCC. */

#define BARRIER(name) \
    static void name(void) { \
        is_replaced() ? barrier(__builtin_return_address(0)) : ORIGINAL(name)(); \
    }
BARRIER(GOMP_barrier) BARRIER(GOMP_sections_end)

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

static unsigned GOMP_sections_next(void) {
    if (!is_replaced()) return ORIGINAL(GOMP_sections_next)();
    uint64_t unit;
    return next_unit(&unit) ? unit + 1 : 0;
}

static unsigned GOMP_sections_start(unsigned count) {
    if (!is_replaced_at_loop_start()) return ORIGINAL(GOMP_sections_start)(count);
    begin_loop(sections(count));
    return GOMP_sections_next();
}

static void GOMP_sections_end_nowait(void) {
    if (!is_replaced()) ORIGINAL(GOMP_sections_end_nowait)();
}

static void GOMP_loop_end_nowait(void) {
    if (!is_replaced_loop()) ORIGINAL(GOMP_loop_end_nowait)();
    if (is_replaced()) self.task.is_in_runtime_loop = false;
}

static void GOMP_loop_end(void) {
    if (!is_replaced()) return ORIGINAL(GOMP_loop_end)();
    GOMP_loop_end_nowait();
    barrier(__builtin_return_address(0));
}

#define SCHEDULE(name) \
    (struct schedule){chunk, strstr(#name, "guided"), !strstr(#name, "nonmonotonic")}
#define SIGNED_LOOP(name) \
    divide(by > 0, by > 0 ? from >= to : from <= to, from, to, by, SCHEDULE(name))
#define START(name) \
    static bool name(long from, long to, long by, long chunk, uint64_t *start, uint64_t *end) { \
        if (!is_replaced_at_loop_start()) return ORIGINAL(name)(from, to, by, chunk, start, end); \
        begin_loop(SIGNED_LOOP(name)); \
        return next_range(start, end); \
    }
#define UNSIGNED_START(name) \
    static bool name(bool is_up, uint64_t from, uint64_t to, uint64_t by, uint64_t chunk, \
                     uint64_t *start, uint64_t *end) { \
        if (!is_replaced_at_loop_start()) \
            return ORIGINAL(name)(is_up, from, to, by, chunk, start, end); \
        bool is_empty = is_up ? from >= to : from <= to; \
        begin_loop(divide(is_up, is_empty, from, to, by, SCHEDULE(name))); \
        return next_range(start, end); \
    }
#define NEXT(name) \
    static bool name(uint64_t *start, uint64_t *end) { \
        return is_replaced() ? next_range(start, end) : ORIGINAL(name)(start, end); \
    }
LOOPS(START, GOMP_loop_, _start) LOOPS(UNSIGNED_START, GOMP_loop_ull_, _start)
LOOPS(NEXT, GOMP_loop_, _next) LOOPS(NEXT, GOMP_loop_ull_, _next)

#define REGION(name, loop_of_region, ...) \
    struct region region = {body, data, loop_of_region, .site = (uintptr_t)body}; \
    if (!run_region(size, region)) ORIGINAL(name)(body, data, size, __VA_ARGS__);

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

static __attribute__((used)) void before_runtime_loop(void) {
    if (is_replaced_at_loop_start()) self.task.is_in_runtime_loop = true;
}

#define TASK_HOOK(name) HOOK(name, before_task, THROUGH_POINTER(original_##name))
#define LOOP_HOOK(name) HOOK(name, before_runtime_loop, THROUGH_POINTER(original_##name))
#define SETTER_HOOK(name) HOOK(name, leave_region, THROUGH_POINTER(original_##name))
TASK_CREATORS(TASK_HOOK) RUNTIME_LOOP_STARTS(LOOP_HOOK) SETTERS(SETTER_HOOK)

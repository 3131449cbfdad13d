/* The functions of the program's OpenMP runtime that this library replaces or calls.
 *
 * That runtime is GCC's libgomp, LLVM's libomp or Intel's libiomp5. All three have GCC's interface
 * (`GOMP_`), with which the library controls their threads. The last two also have the interface
 * for which Clang and Intel's compilers generate code (`__kmpc_`).
 */

#define LOOPS(F, prefix, suffix) \
    F(prefix##dynamic##suffix) F(prefix##nonmonotonic_dynamic##suffix) \
    F(prefix##guided##suffix) F(prefix##nonmonotonic_guided##suffix)
#define GOMP_REPLACED(F) \
    F(GOMP_parallel) F(GOMP_barrier) F(GOMP_single_start) F(GOMP_single_copy_start) \
    F(GOMP_single_copy_end) F(GOMP_loop_end) F(GOMP_loop_end_nowait) F(GOMP_parallel_sections) \
    F(GOMP_sections_start) F(GOMP_sections_next) F(GOMP_sections_end) F(GOMP_sections_end_nowait) \
    LOOPS(F, GOMP_parallel_loop_, ) LOOPS(F, GOMP_loop_, _start) LOOPS(F, GOMP_loop_, _next) \
    LOOPS(F, GOMP_loop_ull_, _start) LOOPS(F, GOMP_loop_ull_, _next)
/* These run after a hook. They create tasks, start loops that the runtime schedules, or change
 * settings that a team inherits only at its start. */
#define TASK_CREATORS(F) F(GOMP_task) F(GOMP_taskloop) F(GOMP_taskloop_ull)
#define RUNTIME_LOOPS(F, prefix, suffix) \
    F(prefix##runtime##suffix) F(prefix##nonmonotonic_runtime##suffix) \
    F(prefix##maybe_nonmonotonic_runtime##suffix) F(prefix##ordered_static##suffix) \
    F(prefix##ordered_dynamic##suffix) F(prefix##ordered_guided##suffix) \
    F(prefix##ordered_runtime##suffix)
#define RUNTIME_LOOP_STARTS(F) \
    RUNTIME_LOOPS(F, GOMP_loop_, _start) RUNTIME_LOOPS(F, GOMP_loop_ull_, _start)
#define SETTERS(F) F(omp_set_nested) F(omp_set_max_active_levels)
#define HOOKED(F) TASK_CREATORS(F) RUNTIME_LOOP_STARTS(F) SETTERS(F)

/* The variants of a function for each type of loop counter. */
#define COUNTERS(F, prefix) F(prefix##4) F(prefix##4u) F(prefix##8) F(prefix##8u)
/* These need no replacement, except that they take the id of the calling thread. See kmpc.h. */
#define KMPC_FORWARDED(F) \
    COUNTERS(F, __kmpc_for_static_init_) F(__kmpc_for_static_fini) F(__kmpc_master) \
    F(__kmpc_end_master) F(__kmpc_masked) F(__kmpc_end_masked) F(__kmpc_critical) \
    F(__kmpc_critical_with_hint) F(__kmpc_end_critical) F(__kmpc_end_serialized_parallel) \
    F(__kmpc_push_proc_bind) F(__kmpc_omp_task) F(__kmpc_omp_task_with_deps) \
    F(__kmpc_omp_wait_deps) F(__kmpc_omp_taskwait_deps_51) F(__kmpc_omp_task_begin_if0) \
    F(__kmpc_omp_task_complete_if0) F(__kmpc_omp_taskwait) F(__kmpc_omp_taskyield) \
    F(__kmpc_taskgroup) F(__kmpc_end_taskgroup) F(__kmpc_taskloop) F(__kmpc_dispatch_deinit) \
    COUNTERS(F, __kmpc_dispatch_fini_) F(__kmpc_ordered) F(__kmpc_end_ordered)
#define KMPC_REPLACED(F) \
    F(__kmpc_fork_call) F(__kmpc_push_num_threads) F(__kmpc_serialized_parallel) F(__kmpc_barrier) \
    F(__kmpc_single) F(__kmpc_end_single) F(__kmpc_copyprivate) F(__kmpc_reduce) \
    F(__kmpc_end_reduce) F(__kmpc_reduce_nowait) F(__kmpc_end_reduce_nowait) \
    F(__kmpc_omp_task_alloc) COUNTERS(F, __kmpc_dispatch_init_) COUNTERS(F, __kmpc_dispatch_next_)

#define REPLACED(F) GOMP_REPLACED(F) KMPC_REPLACED(F) KMPC_FORWARDED(F)
/* These are only called. */
#define CALLED(F) \
    F(GOMP_parallel_start) F(GOMP_parallel_end) F(omp_get_thread_num) F(omp_get_max_threads) \
    F(omp_set_num_threads) F(omp_get_dynamic) F(omp_set_dynamic) F(omp_get_level) \
    F(omp_get_num_procs) F(omp_get_num_threads) F(__kmpc_global_thread_num) F(omp_get_nested) \
    F(omp_get_max_active_levels)

/* Prefixes of the names of functions that do not depend on the team. */
#define NAME(name) #name,
static const char *const HARMLESS[] = {
    RUNTIME_LOOPS(NAME, GOMP_loop_, _next) RUNTIME_LOOPS(NAME, GOMP_loop_ull_, _next)
    "GOMP_ordered_start", "GOMP_ordered_end",
    "GOMP_critical_", "GOMP_atomic_", "GOMP_taskwait", "GOMP_taskyield", "GOMP_taskgroup_start",
    "GOMP_taskgroup_end", "omp_get_thread_num", "omp_get_max_", "omp_set_num_threads",
    "omp_get_num_procs", "omp_get_wti", "omp_get_thread_limit", "omp_get_dynamic",
    "omp_set_dynamic", "omp_get_nested", "omp_init_", "omp_destroy_", "omp_set_lock",
    "omp_set_nest_lock", "omp_unset_", "omp_test_", "omp_get_num_threads", "omp_in_",
    "omp_get_level", "omp_get_active_level", "omp_get_team_size", "omp_get_ancestor_thread_num",
    "omp_get_proc_bind", "omp_get_num_places", "__kmpc_global_thread_num", "__kmpc_flush",
};

#define FIELD(name) void *name;
static struct {
    REPLACED(FIELD) CALLED(FIELD)
    /* The loaded object. Its `dlpi_phnum` is zero until a runtime has been found. */
    struct dl_phdr_info object;
} runtime;
/* The hooks are assembly code, which needs a symbol for each original. */
#define HOOKED_ORIGINAL(name) static __attribute__((used)) void *original_##name;
HOOKED(HOOKED_ORIGINAL)

/* Calls the original of a replaced function, or a function whose result is at most an `int`. */
#define ORIGINAL(name) ((__typeof__(&name))runtime.name)
#define CALL(name, ...) ((int (*)())runtime.name)(__VA_ARGS__)

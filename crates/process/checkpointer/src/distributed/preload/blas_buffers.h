/* Gives each thread its own scratch buffers in OpenBLAS, the default BLAS of NumPy, R and Julia.
 *
 * OpenBLAS takes a buffer from a global pool for each operation. If threads on several hosts call
 * it, the pool's lock moves between them twice per operation, and so do the megabytes of a buffer
 * whenever another thread gets it. OpenBLAS has a build option for thread-local pools (`USE_TLS`),
 * but distributions do not set it. This file has the same effect.
 *
 * OpenBLAS may call its own functions directly, so their code is overwritten instead of an import.
 */

enum { BLAS_LIBRARIES_MAX = 8 };

/* An unused buffer. Like those of the original pool, it is never unmapped. */
struct spare_buffer {
    struct spare_buffer *next;
    struct buffer_pool *pool;
};

/* The buffers of one copy of the library. Their size depends on how that copy was built. */
struct buffer_pool {
    /* The key of each thread's list of spare buffers. */
    pthread_key_t key;
    /* The library's function that returns a block from `malloc`, one page larger than a buffer. */
    void *(*allocate)(int);
    /* The buffers of threads that have exited. */
    struct spare_buffer *_Atomic orphans;
};

/* Replaces `blas_memory_alloc`. */
static void *take_buffer(int unused, struct buffer_pool *pool) {
    struct spare_buffer *buffer = pthread_getspecific(pool->key);
    if (!buffer) buffer = atomic_exchange(&pool->orphans, NULL);
    if (buffer) {
        pthread_setspecific(pool->key, buffer->next);
        return buffer;
    }
    uintptr_t block = (uintptr_t)pool->allocate(unused);
    return (void *)((block + PAGE_BYTES - 1) & -PAGE_BYTES);
}

/* Replaces `blas_memory_free`. */
static void return_buffer(struct spare_buffer *buffer, struct buffer_pool *pool) {
    if (!buffer) return;
    *buffer = (struct spare_buffer){pthread_getspecific(pool->key), pool};
    pthread_setspecific(pool->key, buffer);
}

/* Leaves the `list` of an exiting thread's spare buffers to later threads. */
static void orphan_buffers(void *list) {
    struct spare_buffer *first = list, *last = first;
    while (last->next) last = last->next;
    struct buffer_pool *pool = first->pool;
    last->next = pool->orphans;
    while (!atomic_compare_exchange_weak(&pool->orphans, &last->next, first)) {}
}

/* Returns whether `function` is long enough for a detour. One of a thread-local pool is not. */
static bool has_room_for_detour(void *function) {
    const Elf64_Sym *symbol = NULL;
    return dladdr1(function, &(Dl_info){0}, (void **)&symbol, RTLD_DL_SYMENT) && symbol &&
           symbol->st_size >= sizeof(struct detour);
}

/* Sets the protection of the code that a detour at `function` occupies. */
static bool protect_detour(void *function, int protection) {
    uintptr_t start = (uintptr_t)function & -PAGE_BYTES;
    long bytes = (uintptr_t)function + sizeof(struct detour) - start;
    return system_call(SYS_mprotect, (void *)start, bytes, protection, 0) == 0;
}

/* Replaces the pool of the library that `handle` refers to, and that defines `take`, its
 * `blas_memory_alloc`. No thread of the program may be in that library. */
static void replace_buffer_pool(void *handle, void *(*take)(int)) {
    static struct buffer_pool pools[BLAS_LIBRARIES_MAX];
    static size_t count;
    void (*give_back)(void *) = dlsym(handle, "blas_memory_free");
    void *(*allocate)(int) = dlsym(handle, "blas_memory_alloc_nolock");
    if (!give_back || !allocate || !dladdr1 || !pthread_key_create) return;
    if (!has_room_for_detour(take) || !has_room_for_detour(give_back)) return;
    if (count == BLAS_LIBRARIES_MAX) return;
    if (pthread_key_create(&pools[count].key, orphan_buffers)) return;
    struct buffer_pool *pool = &pools[count++];
    pool->allocate = allocate;

    /* The first allocation also initializes the library. */
    give_back(take(0));
    /* The library's own threads must not run the code while it changes. It starts them again when
     * it needs them, as after a `fork`. */
    int (*stop_threads)(void) = dlsym(handle, "blas_thread_shutdown_");
    if (stop_threads) stop_threads();

    int code = PROT_READ | PROT_EXEC;
    if (protect_detour(take, code | PROT_WRITE) && protect_detour(give_back, code | PROT_WRITE)) {
        *(struct detour *)take = detour_to(take_buffer, pool);
        *(struct detour *)give_back = detour_to(return_buffer, pool);
    }
    protect_detour(take, code);
    protect_detour(give_back, code);
}

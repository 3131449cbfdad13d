/* Keeps the heap blocks of different threads on different pages.
 *
 * glibc gives each thread an arena of its own. But the primary thread often allocates the state of
 * all workers, and a worker's state can be next to a block that it shares with the others. Such
 * blocks come from call sites with a few live blocks per thread, whereas a site that allocates the
 * program's data has thousands. The first blocks of each site are therefore *isolated*: they get
 * pages of their own. A site is a return address with a stack depth and a small size, which
 * distinguish the callers of wrappers such as `operator new` (Barrett and Zorn, "Using lifetime
 * predictors to improve memory allocation performance", PLDI 1993).
 *
 * An isolated block is an ordinary block from `memalign`. Code whose imports have not been
 * redirected can therefore resize or free it, which only leaves its site with fewer blocks.
 */

enum {
    /* Each thread has a table of two to this power sites. That and the limits bound the waste. */
    SITE_BITS = 12,
    /* Threads get no table once there are two to this power tables. */
    TABLE_BITS = 8,
    /* Maximum number of isolated blocks per site. The primary thread has two more per thread. */
    SITE_LIMIT = 4,
    /* An isolated block is slower to allocate. In each period of two to the power of `PERIOD_BITS`
     * cycles, a site therefore isolates at most `BURST` blocks more than its limit. */
    PERIOD_BITS = 25,
    BURST = 64,
    /* Smaller sizes usually identify a type. */
    TYPE_BYTES_MAX = 256,
    /* Larger blocks share only a small part of their pages, or get a mapping of their own. */
    ISOLATED_BYTES_MAX = 100 << 10,
    /* glibc's bytes between two blocks. */
    HEADER_BYTES = 16,
    /* Maximum number of spare blocks per thread. */
    SPARES_MAX = 8,
    /* The index that the tag of a spare block has instead of a site's. */
    SPARE_INDEX = 1 << (TABLE_BITS + SITE_BITS),
};

struct site {
    /* Number of isolated blocks that have not been freed. */
    _Atomic uint16_t live;
    /* Number of allocations since the site has last noticed a new period, and that period. */
    uint16_t recent, period;
};

/* Isolated blocks of one page that a thread has freed, and reuses. glibc's own per-thread cache
 * does not serve `memalign`, and the primary thread's arena shares a page with settings that all
 * other arenas read. A temporary block would move that page twice. */
struct __attribute__((aligned(PAGE_BYTES))) spares {
    size_t count;
    void *blocks[SPARES_MAX];
};

static struct __attribute__((aligned(PAGE_BYTES))) {
    /* The tables. Each has whole pages. */
    struct site sites[1 << (TABLE_BITS + SITE_BITS)];
    struct spares spares[1 << TABLE_BITS];
    /* The address of the thread-local variables of each table's thread. A new thread usually
     * reuses those of an earlier one, and so continues with its table. */
    _Atomic uintptr_t owners[1 << TABLE_BITS];
} tables;

/* The limit for the primary thread. It is zero unless the program uses glibc's allocator. */
static uint16_t primary_limit;
/* Spare blocks would bypass the user's settings, such as a fill pattern. */
static bool may_keep_spares;

static __thread __attribute__((tls_model("initial-exec"))) struct {
    struct site *sites;
    struct spares *spares;
    uint16_t limit;
} own_table;

static void enable_isolation(void) {
    /* Plurix sets this variable to the number of CPUs, unless the user has set it. */
    const char *text = getenv("OMP_NUM_THREADS");
    unsigned long threads = text ? strtoul(text, NULL, 10) : 0;
    primary_limit = SITE_LIMIT + 2 * (threads < THREADS_MAX ? threads : THREADS_MAX);
    may_keep_spares = !is_malloc_configured();
}

/* Sets `own_table`. If all tables are taken, its limit remains zero, and it has no spares. */
static __attribute__((noinline)) void claim_table(void) {
    own_table.sites = tables.sites;
    for (size_t index = 0; index < 1 << TABLE_BITS; index++) {
        uintptr_t owner = tables.owners[index], own_id = (uintptr_t)&own_table;
        if (!owner && atomic_compare_exchange_strong(&tables.owners[index], &owner, own_id))
            owner = own_id;
        if (owner != own_id) continue;
        own_table.sites += index << SITE_BITS;
        if (may_keep_spares) own_table.spares = &tables.spares[index];
        own_table.limit = self.is_primary ? primary_limit : SITE_LIMIT;
        return;
    }
}

/* Returns the site of the call into which this is inlined, if its block is to be isolated. */
static inline __attribute__((always_inline)) struct site *isolating_site(size_t bytes) {
    if (bytes > ISOLATED_BYTES_MAX) return NULL;
    if (!own_table.sites) claim_table();
    uint64_t caller = (uintptr_t)__builtin_return_address(0);
    uint64_t type = bytes < TYPE_BYTES_MAX ? bytes : 0;
    uint64_t key = 31 * caller + (uintptr_t)__builtin_frame_address(0) + (type << 48);
    struct site *site = &own_table.sites[key * 0x9e3779b97f4a7c15 >> (64 - SITE_BITS)];
    if (site->live >= own_table.limit) return NULL;
    uint16_t earlier = site->recent++, recent_max = own_table.limit + BURST;
    /* Reading the clock takes as long as `malloc`, so a busy site does it only now and then. */
    if (earlier >= recent_max && earlier % BURST) return NULL;
    uint16_t period = cycle_count() >> PERIOD_BITS;
    if (site->period != period) site->period = period, site->recent = 1;
    return site->recent <= recent_max ? site : NULL;
}

/* The last word of an isolated block is its *tag*: the sum of this value and its site's index. */
static uint64_t first_tag(const void *block) { return ~(uintptr_t)block << 16; }

static uint64_t *tag_of(void *block) {
    return (uint64_t *)((char *)block + malloc_usable_size(block)) - 1;
}

static void *isolate(struct site *site, size_t bytes) {
    size_t pages = (bytes + sizeof(uint64_t) + HEADER_BYTES + PAGE_BYTES - 1) / PAGE_BYTES;
    struct spares *spares = own_table.spares;
    void *block = pages == 1 && spares && spares->count > 0
                      ? spares->blocks[--spares->count]
                      : memalign(PAGE_BYTES, pages * PAGE_BYTES - HEADER_BYTES);
    if (!block) return NULL;
    *tag_of(block) = first_tag(block) + (site - tables.sites);
    site->live++;
    return block;
}

/* Ends the program like glibc, which regards a spare block as allocated. */
static __attribute__((noreturn, cold)) void report_double_free(void) {
    static const char TEXT[] = "free(): double free detected\n";
    system_call(SYS_write, (void *)STDERR_FILENO, (long)TEXT, sizeof TEXT - 1, 0);
    abort();
}

/* Returns the site of `block` if that is isolated. The block is about to be freed or resized. */
static struct site *site_of(void *block) {
    if (!block || (uintptr_t)block % PAGE_BYTES) return NULL;
    if (malloc_usable_size(block) > ISOLATED_BYTES_MAX + 2 * PAGE_BYTES) return NULL;
    uint64_t index = *tag_of(block) - first_tag(block);
    if (index == SPARE_INDEX) report_double_free();
    return index < SPARE_INDEX ? &tables.sites[index] : NULL;
}

static void *isolating_malloc(size_t bytes) {
    struct site *site = isolating_site(bytes);
    return site ? isolate(site, bytes) : malloc(bytes);
}

static void *isolating_calloc(size_t count, size_t size) {
    size_t bytes;
    struct site *site = __builtin_mul_overflow(count, size, &bytes) ? NULL : isolating_site(bytes);
    if (!site) return calloc(count, size);
    void *block = isolate(site, bytes);
    return block ? memset(block, 0, bytes) : NULL;
}

static void isolating_free(void *block) {
    struct site *site = site_of(block);
    if (!site) return free(block);
    site->live--;

    struct spares *spares = own_table.spares;
    /* glibc may have added a remainder that is too small for another block. */
    bool has_one_page = malloc_usable_size(block) < 2 * PAGE_BYTES - HEADER_BYTES;
    if (spares && spares->count < SPARES_MAX && has_one_page) {
        *tag_of(block) = first_tag(block) + SPARE_INDEX;
        spares->blocks[spares->count++] = block;
        return;
    }
    /* The store must not be optimized away, because another block may get this address. */
    *(volatile uint64_t *)tag_of(block) = 0;
    free(block);
}

/* glibc would free the unused part of an isolated block, which other blocks would then use. */
static void *isolating_realloc(void *block, size_t bytes) {
    if (block && !site_of(block)) return realloc(block, bytes);
    if (block && bytes == 0) return isolating_free(block), NULL;
    size_t old_bytes = block ? malloc_usable_size(block) : 0;
    if (block && bytes <= old_bytes - sizeof(uint64_t)) return block;

    struct site *site = isolating_site(bytes);
    void *moved = site ? isolate(site, bytes) : malloc(bytes);
    if (!moved || !block) return moved;
    memcpy(moved, block, old_bytes < bytes ? old_bytes : bytes);
    isolating_free(block);
    return moved;
}

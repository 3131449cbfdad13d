/* Finds the program's OpenMP runtime, and redirects the imports of the loaded objects.
 *
 * The primary thread does so when the program starts, before it starts a team, and when it calls
 * `dlsym`, which is how a program begins to use a library that it has loaded later.
 *
 * Python wheels bring their own copies of a runtime, so a process can have several. Only the first
 * is replaced, and only while the library replaces, or knows to be harmless, every function that
 * any object imports from it. Without a team, the replacements call the originals.
 */

#define EACH(it, array) for (__typeof__(&*array) it = array; it < (&array)[1]; it++)
#define EACH_SEGMENT(it, object) \
    for (const Elf64_Phdr *it = (object)->dlpi_phdr; \
         it < (object)->dlpi_phdr + (object)->dlpi_phnum; it++)

/* Declared by no header. */
void *__tls_get_addr(size_t module_and_offset[2]);
int __register_atfork(void (*prepare)(void), void (*parent)(void), void (*child)(void), void *);
#pragma weak __register_atfork

/* What has been learned about the loaded objects. The loader adds new ones at the end. */
static struct {
    /* Number of objects that have been redirected, while `unloads` objects had been unloaded. */
    size_t count;
    unsigned long long unloads;
    /* Whether an import that has not been resolved yet may come from another runtime. */
    bool has_other_runtime;
    /* Whether an object uses the runtime in a way that a team does not support. */
    bool is_unsupported;
    bool has_known_barriers;
    /* Whether a thread other than the primary has called the loader. It may then run the code of an
     * object before the primary thread has seen that. */
    _Atomic bool has_concurrent_loader;
} objects;

/* The object that defines `malloc`, if that is glibc. Otherwise, it has no segments. */
static struct dl_phdr_info allocator;

static bool starts_with(const char *name, const char *prefix) {
    return strncmp(name, prefix, strlen(prefix)) == 0;
}

static bool contains(const struct dl_phdr_info *object, const void *address) {
    EACH_SEGMENT(it, object) {
        uintptr_t offset = (uintptr_t)address - object->dlpi_addr - it->p_vaddr;
        if (it->p_type == PT_LOAD && offset < it->p_memsz) return true;
    }
    return false;
}

/* Replacements */

static void note_loader_call(void) {
    bool is_serial_code = self.is_primary && !self.task.size;
    if (!is_serial_code && !objects.has_concurrent_loader) objects.has_concurrent_loader = true;
}

static __attribute__((used)) void before_load(void) {
    note_loader_call();
    leave_region();
}

static __attribute__((used)) void before_lookup(void) {
    note_loader_call();
    if (self.is_primary && !self.task.size) redirect_imports();
}

/* A hook jumps to its target, because `dlopen` and `dlsym` depend on their caller's address. */
HOOK(dlopen, before_load, IMPORTED(dlopen))
HOOK(dlsym, before_lookup, IMPORTED(dlsym))
HOOK(pthread_exit, leave_region, IMPORTED(pthread_exit))

static const struct libc_function {
    const char *name;
    /* The address of an allocator's function must not be taken. See `find_allocator`. */
    void *original, *replacement;
    enum { HOOKED_FUNCTION, BARRIER_FUNCTION, ALLOCATOR_FUNCTION } kind;
} LIBC_FUNCTIONS[] = {
    {"dlopen", dlopen, hook_dlopen, HOOKED_FUNCTION},
    {"dlsym", dlsym, hook_dlsym, HOOKED_FUNCTION},
    {"pthread_exit", pthread_exit, hook_pthread_exit, HOOKED_FUNCTION},
    {"pthread_barrier_wait", pthread_barrier_wait, wait_at_barrier, BARRIER_FUNCTION},
    {"malloc", NULL, isolating_malloc, ALLOCATOR_FUNCTION},
    {"calloc", NULL, isolating_calloc, ALLOCATOR_FUNCTION},
    {"realloc", NULL, isolating_realloc, ALLOCATOR_FUNCTION},
    {"free", NULL, isolating_free, ALLOCATOR_FUNCTION},
};

#define HOOK_ENTRY(name) {#name, hook_##name},
#define ENTRY(name) {#name, name},
static const struct {
    const char *name;
    void *function;
} REPLACEMENTS[] = {
    REPLACED(ENTRY)
    HOOKED(HOOK_ENTRY)
};

static bool is_openmp(const char *name) {
    return (*name == 'G' && starts_with(name, "GOMP_")) ||
           (*name == 'o' && starts_with(name, "omp_")) ||
           (*name == '_' && starts_with(name, "__kmpc_"));
}

static void *openmp_replacement(const char *name) {
    EACH(it, REPLACEMENTS) if (strcmp(name, it->name) == 0) return it->function;
    return NULL;
}

static bool is_harmless(const char *name) {
    EACH(it, HARMLESS) if (starts_with(name, *it)) return true;
    return false;
}

/* The imports of one object */

struct import {
    const char *name;
    /* Where the object stores the function's address. */
    void **address;
    /* The type of the relocation. Unless that is for the GOT, the address is that of a variable. */
    unsigned type;
};

/* An object whose imports are being redirected. */
struct importer {
    const struct dl_phdr_info *object;
    /* The values of its dynamic section. */
    uintptr_t tags[DT_NUM], relative_count;
    /* The pages that the loader has made read-only after relocating them. */
    char *read_only, *read_only_end;
    /* What `examine` has found. */
    bool uses_runtime, uses_other_runtime, has_unsupported_import;
};

static struct importer read_headers(const struct dl_phdr_info *object) {
    struct importer importer = {object};
    EACH_SEGMENT(it, object) {
        uintptr_t start = object->dlpi_addr + it->p_vaddr;
        if (it->p_type == PT_GNU_RELRO) {
            importer.read_only = (char *)(start & -PAGE_BYTES);
            importer.read_only_end = (char *)((start + it->p_memsz) & -PAGE_BYTES);
        }
        for (Elf64_Dyn *tag = (void *)start; it->p_type == PT_DYNAMIC && tag->d_tag; tag++) {
            if (tag->d_tag < DT_NUM) importer.tags[tag->d_tag] = tag->d_un.d_val;
            if (tag->d_tag == DT_RELACOUNT) importer.relative_count = tag->d_un.d_val;
        }
    }
    return importer;
}

static const void *table(const struct importer *importer, int tag) {
    /* glibc has relocated these addresses, unless the dynamic section is read-only. */
    uintptr_t address = importer->tags[tag], base = importer->object->dlpi_addr;
    return (void *)(address < base ? address + base : address);
}

static void visit_imports(struct importer *importer,
                          void (*visit)(struct importer *, struct import)) {
    const Elf64_Sym *symbols = table(importer, DT_SYMTAB);
    const char *names = table(importer, DT_STRTAB);
    /* The first table starts with the relative relocations, which have no symbol. */
    const struct {
        const Elf64_Rela *entries;
        size_t first, bytes;
    } tables[] = {
        {table(importer, DT_RELA), importer->relative_count, importer->tags[DT_RELASZ]},
        {table(importer, DT_JMPREL), 0, importer->tags[DT_PLTRELSZ]},
    };
    EACH(it, tables)
        for (size_t index = it->first; index < it->bytes / sizeof *it->entries; index++) {
            const Elf64_Rela *entry = &it->entries[index];
            const Elf64_Sym *symbol = &symbols[ELF64_R_SYM(entry->r_info)];
            if (symbol == symbols || symbol->st_shndx != SHN_UNDEF) continue;
            void **address = (void **)(importer->object->dlpi_addr + entry->r_offset);
            unsigned type = ELF64_R_TYPE(entry->r_info);
            visit(importer, (struct import){names + symbol->st_name, address, type});
        }
}

/* Notes from which runtime an import comes, and whether a team supports it. */
static void examine(struct importer *importer, struct import import) {
    /* A weak import may have no definition. */
    if (!is_openmp(import.name) || !*import.address) return;
    void *function = *import.address, *replacement = openmp_replacement(import.name);
    /* A lazily bound import leads to the object's own PLT until its first call. */
    bool is_unresolved = contains(importer->object, function);
    if (is_unresolved || function == replacement || contains(&runtime.object, function))
        importer->uses_runtime = true;
    else
        importer->uses_other_runtime = true;
    bool is_possible = replacement ? !importer->tags[DT_TEXTREL] : is_harmless(import.name);
    bool is_ambiguous = is_unresolved && objects.has_other_runtime;
    importer->has_unsupported_import |= !is_possible || is_ambiguous;
}

static bool replace(const struct importer *importer, void **address, void *replacement) {
    if (!replacement || !*address || *address == replacement) return true;
    char *page = (char *)((uintptr_t)address & -PAGE_BYTES);
    bool is_read_only = importer->read_only <= page && page < importer->read_only_end;
    int access = PROT_READ | PROT_WRITE;
    if (is_read_only && system_call(SYS_mprotect, page, PAGE_BYTES, access, 0)) return false;
    *address = replacement;
    if (is_read_only) system_call(SYS_mprotect, page, PAGE_BYTES, PROT_READ, 0);
    return true;
}

static bool is_runtime(const struct dl_phdr_info *object) {
    return contains(object, runtime.GOMP_parallel_start);
}

/* Returns whether `import`, which names `function`, may be replaced. */
static bool is_replaceable(const struct importer *importer, struct import import,
                           const struct libc_function *function) {
    if (import.type != PLT_RELOCATION && import.type != GOT_RELOCATION) return false;
    if (function->kind != ALLOCATOR_FUNCTION && !function->original) return false;
    /* The runtime's state of each thread is isolated too, but its other calls remain unchanged. */
    if (function->kind != ALLOCATOR_FUNCTION && is_runtime(importer->object)) return false;
    if (function->kind == BARRIER_FUNCTION) return objects.has_known_barriers;
    if (function->kind == HOOKED_FUNCTION) return true;

    /* Programs compare pointers with `malloc`, so its address is retained if possible. */
    bool is_for_calls = import.type == PLT_RELOCATION || !importer->tags[DT_PLTRELSZ];
    /* An object that was loaded with `RTLD_DEEPBIND` may have an allocator of its own. */
    void *current = *import.address;
    bool is_glibc = contains(&allocator, current) || contains(importer->object, current);
    return primary_limit && is_for_calls && is_glibc;
}

static void redirect_libc(struct importer *importer, struct import import) {
    EACH(it, LIBC_FUNCTIONS) {
        if (*import.name != *it->name || strcmp(import.name, it->name) != 0) continue;
        if (!is_replaceable(importer, import, it)) continue;
        objects.is_unsupported |= !replace(importer, import.address, it->replacement);
    }
}

static void redirect_openmp(struct importer *importer, struct import import) {
    if (!is_openmp(import.name)) return;
    if (!replace(importer, import.address, openmp_replacement(import.name)))
        objects.is_unsupported = true;
}

static void redirect_object(const struct dl_phdr_info *object) {
    if (contains(object, redirect_object)) return;
    struct importer importer = read_headers(object);
    visit_imports(&importer, redirect_libc);
    if (!runtime.object.dlpi_phnum || objects.is_unsupported || is_runtime(object)) return;
    visit_imports(&importer, examine);
    if (!importer.uses_runtime) return;
    /* Imports from two places suggest a tool that intercepts some of the functions. */
    if (importer.has_unsupported_import || importer.uses_other_runtime)
        objects.is_unsupported = true;
    else
        visit_imports(&importer, redirect_openmp);
}

/* The runtime */

/* Makes `object`, which `handle` refers to, the runtime that is replaced. */
static bool adopt_runtime(const struct dl_phdr_info *object, void *handle) {
    /* Lazily bound imports must not lead elsewhere, as to a preloaded runtime. */
    void *global = dlsym(RTLD_DEFAULT, "GOMP_parallel");
    if (global && !contains(object, global)) return false;
    int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED_NOREPLACE;
    if (system_call(SYS_mmap, TEAM, sizeof *TEAM, PROT_READ | PROT_WRITE, flags) != (long)TEAM)
        return false;
#define FIND(name) runtime.name = dlsym(handle, #name);
    REPLACED(FIND) CALLED(FIND)
#define FIND_HOOKED(name) original_##name = dlsym(handle, #name);
    HOOKED(FIND_HOOKED)
    if (__register_atfork) __register_atfork(NULL, NULL, forget_team, NULL);
    runtime.object = *object;
    return true;
}

/* Adopts `object` if it is the first OpenMP runtime. That runtime is never unloaded. */
static void examine_possible_runtime(const struct dl_phdr_info *object) {
    const char *slash = strrchr(object->dlpi_name, '/');
    if (!dlopen || !slash || !strstr(slash, "omp")) return;
    if (is_runtime(object)) return;
    void *handle = dlopen(object->dlpi_name, RTLD_LAZY | RTLD_NOLOAD);
    if (!handle) return;
    if (contains(object, dlsym(handle, "GOMP_parallel_start"))) {
        if (!runtime.object.dlpi_phnum && adopt_runtime(object, handle)) return;
        /* The global scope takes precedence over an object's own dependencies. */
        bool is_shadowed = contains(&runtime.object, dlsym(RTLD_DEFAULT, "GOMP_parallel"));
        objects.has_other_runtime |= !is_shadowed;
    }
    dlclose(handle);
}

/* Locates the runtime's thread-local variables for `switch_context`, and gives their other version
 * its initial value. Returns whether that is possible. */
static bool find_context(void) {
    if (self.context) return true;
    EACH_SEGMENT(it, &runtime.object) {
        if (it->p_type != PT_TLS || it->p_memsz > CONTEXT_BYTES) continue;
        self.context = __tls_get_addr((size_t[]){runtime.object.dlpi_tls_modid, 0});
        self.context_bytes = it->p_memsz;
        memcpy(self.other_context, (void *)(runtime.object.dlpi_addr + it->p_vaddr), it->p_filesz);
    }
    return self.context;
}

/* OpenBLAS */

/* Replaces the pool of buffers in `object`, if that is OpenBLAS. No thread may have begun to use
 * the object. It is never unloaded afterwards, because threads retain its buffers. */
static void examine_possible_blas(const struct dl_phdr_info *object) {
    const char *slash = strrchr(object->dlpi_name, '/');
    if (!dlopen || !slash || !strstr(slash, "blas")) return;
    void *handle = dlopen(object->dlpi_name, RTLD_LAZY | RTLD_NOLOAD);
    if (!handle) return;
    void *take = dlsym(handle, "blas_memory_alloc");
    if (contains(object, take))
        replace_buffer_pool(handle, take);
    else
        dlclose(handle);
}

/* All objects */

/* A pass over the loaded objects with indexes from `first` to before `end`. */
struct pass {
    size_t first, end, index;
    /* The latest of these objects. */
    struct dl_phdr_info object;
    /* If set, this is called for each of them, while none can be unloaded. */
    void (*visit)(const struct dl_phdr_info *);
};

static int visit_object(struct dl_phdr_info *object, size_t size, void *argument) {
    struct pass *pass = argument;
    if (pass->index == pass->end) return true;
    if (pass->index++ < pass->first) return false;
    pass->object = *object;
    if (pass->visit) pass->visit(object);
    return (void)size, false;
}

static struct pass visit_objects(struct pass pass) {
    dl_iterate_phdr(visit_object, &pass);
    return pass;
}

/* Redirects the imports of the objects from index `first` to before `end`. */
static void redirect_objects(size_t first, size_t end) {
    /* Another thread may still be relocating one of them. It holds a lock that `dladdr` takes. */
    if (dladdr) dladdr(&objects, &(Dl_info){0});
    objects.has_known_barriers = has_known_barriers();

    /* `dlopen` could deadlock inside `dl_iterate_phdr`, so each object takes a pass of its own. */
    bool had_runtime = runtime.object.dlpi_phnum;
    /* After an object has been unloaded, the pass includes objects that are in use. */
    bool are_unused = first == objects.count && !objects.has_concurrent_loader;
    for (size_t index = first; index < end; index++) {
        struct pass pass = visit_objects((struct pass){index, index + 1});
        if (pass.index <= index) continue;
        examine_possible_runtime(&pass.object);
        if (are_unused) examine_possible_blas(&pass.object);
    }
    /* An earlier object may have imports that only a new runtime defines. */
    if (!had_runtime && runtime.object.dlpi_phnum) first = 0;
    visit_objects((struct pass){first, end, .visit = redirect_object});

    /* The program must not find an error message from the lookups. */
    if (dlerror) dlerror();
}

/* Redirects the imports of the new objects. Returns whether a team may be started. Only the primary
 * thread calls this, outside the team's regions. */
static bool redirect_imports(void) {
    /* The loader's functions may call `malloc`, whose replacement may call `dlsym`. */
    if (self.is_scanning) return false;
    self.is_scanning = true;
    struct pass all = visit_objects((struct pass){0, SIZE_MAX});
    /* Unloading an object changes the indexes of the later ones. */
    size_t first = all.object.dlpi_subs == objects.unloads ? objects.count : 0;
    if (first < all.index) redirect_objects(first, all.index);
    objects.count = all.index;
    objects.unloads = all.object.dlpi_subs;
    self.is_scanning = false;
    return !objects.is_unsupported;
}

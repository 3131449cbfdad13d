/* Frequent writes cause no stops, keep their semantics, and survive signals and restores. */
#include "resource.h"
#include <sys/time.h>
#include <sys/uio.h>

enum { CALLS = 20000, LARGE = 300000 };
static int sink, file, ends[2];
static long written;
static char large[LARGE];

static long switches(void) {
    struct rusage usage;
    CHECK(getrusage(RUSAGE_THREAD, &usage) == 0);
    return usage.ru_nvcsw;
}

static void on_alarm(int number) { CHECK(write(sink, &number, 1) == 1); }

static void *block(void *unused) {
    CHECK(write(ends[1], large, LARGE) == LARGE);
    for (;;) CHECK(write(ends[1], large, 1) == 1);
    return unused;
}

/* Signals interrupt the handler anywhere. */
static void create_files(void) {
    char directory[] = "treeXXXXXX", name[64], target[256];
    struct stat status;
    CHECK(mkdtemp(directory));
    for (int i = 0; i < 600; i++) {
        sprintf(name, "%s/%d", directory, i / 2);
        int new = open(name, O_WRONLY | O_CREAT | O_EXCL, 0400);
        CHECK(write(new, name, 9) == 9 && close(new) == 0);
        CHECK(stat(name, &status) == 0 && status.st_size == 9 && status.st_mode == 0100400);
        CHECK(readlink(name, target, sizeof target) == -1 && errno == EINVAL);
        if (i % 2 == 0) CHECK(unlink(name) == 0);
        if (i % 100 == 1) CHECK(open(name, O_CREAT | O_EXCL, 0) == -1 && errno == EEXIST);
        if (i % 100 == 31) CHECK(unlinkat(AT_FDCWD, name, AT_REMOVEDIR) == -1 && errno == ENOTDIR);
    }
    int length = readlink("/proc/self/exe", target, sizeof target);
    CHECK(length > 8 && memcmp(target + length - 8, "/program", 8) == 0);
}

/* A write that is cut short is withdrawn and repeated, and must take effect once. */
static void reach_limit(int flags) {
    struct rlimit old;
    int limited = open("limited", O_WRONLY | O_CREAT | flags, 0600);
    CHECK(getrlimit(RLIMIT_FSIZE, &old) == 0);
    CHECK(setrlimit(RLIMIT_FSIZE, &(struct rlimit){1003, old.rlim_max}) == 0);
    for (int i = 0; i <= 100; i++) CHECK(write(limited, large, 10) == (i < 100 ? 10 : 3));
    CHECK(setrlimit(RLIMIT_FSIZE, &old) == 0 && lseek(limited, 0, SEEK_CUR) == 1003);
    CHECK(close(limited) == 0 && unlink("limited") == 0);
}

static void create(void) {
    sink = open("/dev/null", O_WRONLY), file = open("numbers", O_RDWR | O_CREAT, 0600);
    signal(SIGALRM, on_alarm);
    /* The patches must reach an incremental checkpoint. */
    checkpoint();
    verify();
}

static void verify(void) {
    /* This waits until all pages are loaded. */
    checkpoint();
    long before = switches();
    for (int i = 0; i < CALLS; i++) CHECK(write(sink, "x", 1) == 1);
    char *page = map(1, PROT_NONE, MAP_PRIVATE, -1, 0);
    for (int i = 0; i < CALLS; i++) CHECK(mprotect(page, PAGE, RW) == 0 && (*page = 1));
    CHECK(mprotect(page + 1, PAGE, RW) == -1 && errno == EINVAL);
    /* Other C libraries may have call sites that are not patched. */
    if (__GLIBC_MINOR__ < 41) CHECK(switches() - before < CALLS / 10);

    setitimer(ITIMER_REAL, &(struct itimerval){{0, 700}, {0, 700}}, NULL);
    for (int i = 0; i < 5 * CALLS; i++, written++) {
        struct iovec parts[] = {{NULL, 0}, {&written, 3}, {(char *)&written + 3, 5}};
        CHECK((i % 2 ? write(file, &written, 8) : writev(file, parts, 3)) == 8);
    }
    create_files();
    setitimer(ITIMER_REAL, &(struct itimerval){0}, NULL);
    reach_limit(0), reach_limit(O_APPEND);
    CHECK(lseek(file, 0, SEEK_END) == 8 * written);
    for (long i = 0, found; i < written; i++) CHECK(pread(file, &found, 8, 8 * i) == 8 && found == i);

    void *inaccessible = map(1, PROT_NONE, MAP_PRIVATE, -1, 0);
    CHECK(writev(file, inaccessible, 1) == -1 && errno == EFAULT);
    CHECK(write(file, inaccessible, 1) == -1 && errno == EFAULT);
    CHECK(pwrite(1, "x", 1, -1) == -1 && errno == EINVAL);
    CHECK(write(999, "x", 1) == -1 && errno == EBADF);

    /* A blocked write is completed after a pause, and can be canceled. */
    CHECK(pipe(ends) == 0);
    pthread_t thread = start_thread(block, NULL);
    CHECK(read(ends[0], large, 1) == 1);
    checkpoint();
    for (int total = 0; total < 2 * LARGE;) total += read(ends[0], large, LARGE);
    CHECK(pthread_cancel(thread) == 0 && pthread_join(thread, NULL) == 0);
}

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
    /* Other C libraries may have call sites that are not patched. */
    if (__GLIBC_MINOR__ < 41) CHECK(switches() - before < CALLS / 10);

    setitimer(ITIMER_REAL, &(struct itimerval){{0, 700}, {0, 700}}, NULL);
    for (int i = 0; i < 5 * CALLS; i++, written++) {
        struct iovec parts[] = {{NULL, 0}, {&written, 3}, {(char *)&written + 3, 5}};
        CHECK((i % 2 ? write(file, &written, 8) : writev(file, parts, 3)) == 8);
    }
    setitimer(ITIMER_REAL, &(struct itimerval){0}, NULL);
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

/* A program that nearly exhausts a hard limit of 256 open files, and then lowers its limits below
 * what it uses. */
#include "resource.h"

enum { FILES = 256, MAPPINGS = 300, SIGNALS = 1000, UNUSED = 100 };
static const int limits[][2] = {{RLIMIT_NOFILE, 8},     {RLIMIT_AS, PAGE},   {RLIMIT_FSIZE, 1 << 16},
                                {RLIMIT_STACK, 1 << 16}, {RLIMIT_MEMLOCK, 0}, {RLIMIT_SIGPENDING, 0}};
static char *views[MAPPINGS];
static sigset_t signals;
static int received;

static void create(void) {
    closefrom(3);
    CHECK(setrlimit(RLIMIT_NOFILE, &(struct rlimit){FILES, FILES}) == 0);
    int file = open("data", O_RDWR | O_CREAT, 0600);
    CHECK(write(file, "x", 1) == 1 && ftruncate(memfd_create("large", 0), 1 << 20) == 0);
    for (int i = 0; i < MAPPINGS; i++) views[i] = map(1, PROT_READ, MAP_PRIVATE, file, 0);
    while ((file = open("data", O_RDONLY)) >= 0) lseek(file, file, SEEK_SET);
    expect_refusal("open files");
    close(UNUSED);
    sigaddset(&signals, SIGRTMIN);
    sigprocmask(SIG_BLOCK, &signals, NULL);
    for (int i = 0; i < SIGNALS; i++) CHECK(sigqueue(getpid(), SIGRTMIN, (union sigval){i}) == 0);
    for (int i = 0; i < 6; i++)
        CHECK(setrlimit(limits[i][0], &(struct rlimit){limits[i][1], limits[i][1]}) == 0);
}

static void verify(void) {
    struct rlimit limit;
    siginfo_t info;
    for (int i = 0; i < 6; i++)
        CHECK(getrlimit(limits[i][0], &limit) == 0 && limit.rlim_max == limits[i][1]);
    for (int i = UNUSED; i < FILES; i++) CHECK(lseek(i, 0, SEEK_CUR) == (i == UNUSED ? -1 : i));
    for (int i = 0; i < MAPPINGS; i++) CHECK(*views[i] == 'x');
    for (int i = 0; i < SIGNALS / 2; i++)
        CHECK(sigtimedwait(&signals, &info, &(struct timespec){0}) > 0 && info.si_int == received++);
}

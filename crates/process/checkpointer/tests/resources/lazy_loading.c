/* Restored processes make system calls, take signals, fork and start programs while pages are
 * missing.
 *
 * While the file `hold` exists, the companion delivers only the pages that a thread waits for. The
 * loader has then requested up to 48 MiB at the bottom of one region in vain, so each check uses a
 * new block from the top. A call that waits for all pages would never return. */
#include "resource.h"
#include <poll.h>
#include <spawn.h>
#include <sys/uio.h>
#include <sys/wait.h>

enum { BLOCK = 64 * PAGE, BLOCKS = 256, USED_BLOCKS = 40 };
static char *top;
static int used, commands[2], replies[2];
static volatile int signals;

/* Returns a page in a block that has not been accessed since the restore. */
static char *next_page(void) { return top - ++used * BLOCK; }

static void count_signal(int number) { signals += number == SIGUSR1; }
static void *touch(void *page) { return ++*(char *)page, NULL; }

/* Each block starts with the string "true". */
static void fill(char *bottom, int blocks) {
    memset(bottom, 't', (size_t)blocks * BLOCK);
    for (int block = 0; block < blocks; block++) strcpy(bottom + block * BLOCK, "true");
}

static void check_unused_blocks(void) {
    for (int block = USED_BLOCKS + 1; block <= BLOCKS; block++)
        CHECK(strcmp(top - block * BLOCK, "true") == 0 && top[PAGE - block * BLOCK] == 't');
}

static void use_missing_pages(void) {
    used = 0;
    int channel[2], status;
    CHECK(strcmp(next_page(), "true") == 0 && pipe(channel) == 0);

    /* The kernel reads and writes buffers, also through nested pointers. */
    struct iovec parts[] = {{next_page(), 2}, {next_page() + 2, 3}};
    CHECK(writev(channel[1], parts, 2) == 5);
    char *received = next_page() + 8;
    CHECK(read(channel[0], received, 8) == 5 && memcmp(received, "true\0ttt", 8) == 0);
    CHECK(poll((struct pollfd *)(next_page() + PAGE - 8), 2, 0) == 2);

    /* Mappings change, and the neighboring pages keep their contents. */
    char *page = next_page();
    CHECK(madvise(page + PAGE, PAGE, MADV_DONTNEED) == 0 && page[PAGE] == 0 && page[0] == 't');
    page = next_page();
    CHECK(mprotect(page, PAGE, PROT_READ) == 0 && page[1] == 'r' && page[PAGE] == 't');
    CHECK(mprotect(page, PAGE, RW) == 0);
    page = next_page();
    CHECK(madvise(page + PAGE, PAGE, MADV_DONTNEED) == 0);
    char *moved = mremap(page, 2 * PAGE, 3 * PAGE, MREMAP_MAYMOVE);
    CHECK(strcmp(moved, "true") == 0 && moved[2 * PAGE] == 0 && munmap(moved, 3 * PAGE) == 0);
    CHECK(mmap(page, 2 * PAGE, RW, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0) == page);

    /* A signal frame is written to a stack of missing pages. */
    stack_t stack = {.ss_sp = next_page(), .ss_size = BLOCK};
    int before = signals;
    CHECK(sigaltstack(&stack, NULL) == 0 && raise(SIGUSR1) == 0 && signals == before + 1);
    CHECK(sigaltstack(&(stack_t){.ss_flags = SS_DISABLE}, NULL) == 0);

    /* A new program gets an argument from a missing page, and a new thread uses one. */
    pid_t child;
    char *arguments[] = {"test", next_page(), "=", "true", NULL};
    CHECK(posix_spawn(&child, "/usr/bin/test", NULL, NULL, arguments, environ) == 0);
    CHECK(waitpid(child, &status, 0) == child && status == 0);
    page = next_page();
    pthread_t thread;
    CHECK(pthread_create(&thread, NULL, touch, page) == 0 && pthread_join(thread, NULL) == 0);
    CHECK(*page == 'u');

    /* A child and a grandchild see the old contents of pages that their parents then change. */
    char *changed = next_page(), *changed_by_child = next_page(), *discarded = next_page();
    char *argument = next_page();
    if ((child = fork()) == 0) {
        CHECK(read(channel[0], &status, 1) == 1 && *changed == 't' && *discarded == 't');
        if ((child = fork()) == 0) {
            CHECK(read(channel[0], &status, 1) == 1 && *changed_by_child == 't');
            execl("/usr/bin/test", "test", argument, "=", "true", NULL);
            _exit(1);
        }
        *changed_by_child = 'c';
        CHECK(write(channel[1], "", 1) == 1 && waitpid(child, &status, 0) == child && status == 0);
        _exit(0);
    }
    *changed = 'p';
    CHECK(madvise(discarded, PAGE, MADV_DONTNEED) == 0 && write(channel[1], "", 1) == 1);
    CHECK(waitpid(child, &status, 0) == child && status == 0);
    CHECK(*changed_by_child == 't' && *discarded == 0);
    close(channel[0]), close(channel[1]);

    /* This child needs the pages that are loaded after the fork. */
    if (fork() == 0) {
        while (access("hold", F_OK) == 0) usleep(1000);
        check_unused_blocks();
        _exit(0);
    }
}

/* This waits for all pages, forks while they arrive, and repairs the used blocks. */
static void check_all_pages(void) {
    enum { FORKS = 3 };
    for (int i = 0; i < FORKS; i++)
        if (fork() == 0) check_unused_blocks(), _exit(0);
    check_unused_blocks();
    for (int i = 0, status; i < FORKS + 1; i++) CHECK(wait(&status) > 0 && status == 0);
    fill(top - USED_BLOCKS * BLOCK, USED_BLOCKS);
}

static void allocate(void) {
    /* The guard keeps pointers into the mapping below from reaching the bottom. */
    char *guard = map((BLOCKS + 1) * BLOCK / PAGE, RW, MAP_PRIVATE, -1, 0);
    CHECK(mprotect(guard, BLOCK, PROT_NONE) == 0);
    top = guard + (BLOCKS + 1) * BLOCK;
    fill(top - BLOCKS * BLOCK, BLOCKS);
}

static void run_in_both(void (*step)(void)) {
    step();
    CHECK(write(commands[1], &step, sizeof step) == sizeof step && read(replies[0], &step, 1) == 1);
}

static void create(void) {
    struct sigaction action = {.sa_handler = count_signal, .sa_flags = SA_ONSTACK};
    CHECK(sigaction(SIGUSR1, &action, NULL) == 0 && pipe(commands) == 0 && pipe(replies) == 0);
    if (fork() == 0) {
        close(commands[1]);
        for (void (*step)(void); read(commands[0], &step, sizeof step) > 0;)
            step(), CHECK(write(replies[1], "", 1) == 1);
        _exit(0);
    }
    close(replies[1]);
    run_in_both(allocate);
    CHECK(close(creat("hold", 0644)) == 0);
}

static void verify(void) {
    run_in_both(use_missing_pages);
    CHECK(unlink("hold") == 0);
    run_in_both(check_all_pages);
    CHECK(close(creat("hold", 0644)) == 0);
}

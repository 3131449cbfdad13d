/* A test of one kind of kernel state. `create` runs once, and `verify` after each of two restores.
 * The program sends requests to the companion on standard output, and waits for a byte of input. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#define CHECK(condition)                                                                           \
    ((condition) ? (void)0 : (dprintf(2, "line %d: %s (%m)\n", __LINE__, #condition), _exit(3)))

enum { PAGE = 4096, RW = PROT_READ | PROT_WRITE };

static void create(void);
static void verify(void);

/* Maps a file, or anonymous memory if `file` is -1. */
static char *map(size_t pages, int protection, int flags, int file, int first_page) {
    flags |= file < 0 ? MAP_ANONYMOUS : 0;
    char *memory = mmap(NULL, pages * PAGE, protection, flags, file, first_page * PAGE);
    CHECK(memory != MAP_FAILED);
    return memory;
}

/* Without a companion, the program shows that its checks hold on the plain kernel. */
static int has_companion(void) { return getenv("HAS_COMPANION") != NULL; }

static void request(const char *verb, const char *argument) {
    char text[100];
    int length = snprintf(text, sizeof text, "%s %s", verb, argument);
    if (has_companion()) CHECK(write(1, text, length) == length && read(0, text, 1) == 1);
}

/* Takes a checkpoint without a restore, so that the next checkpoint is incremental. */
static void checkpoint(void) { request("checkpoint", ""); }

/* Checks that a checkpoint is refused with a message that contains `reason`. */
static void expect_refusal(const char *reason) { request("refuse", reason); }

static pthread_t start_thread(void *(*run)(void *), void *argument) {
    pthread_t thread;
    CHECK(pthread_create(&thread, NULL, run, argument) == 0);
    return thread;
}

static void restore_and_verify(void) {
    request("restore", "0");
    verify();
    request("restore", "1");
    verify();
}

int main(void) {
    /* `nohup` and background jobs ignore these signals. */
    for (int number = SIGHUP; number <= SIGQUIT; number++) signal(number, SIG_DFL);
    create();
    restore_and_verify();
}

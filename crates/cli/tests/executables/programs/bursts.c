/* Changes files in bursts, which run without stops, and with the calls that copy between
 * descriptors. Repeating a step without a rollback gives another result. */
#include "steps.h"
#include <errno.h>
#include <linux/openat2.h>
#include <pthread.h>
#include <sys/sendfile.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>

enum { BLOCK = 4096, BLOCKS = 1000 };
static int grown, appended, counters;

static void *extend(void *unused) {
    for (int i = 0; i < 300; i++) CHECK(write(grown, "grown\n", 6) == 6 && write(appended, "appended\n", 9) == 9);
    return unused;
}

static void increment(int first) {
    static char block[BLOCK];
    for (off_t at = first * BLOCK; at < (first + 200) * BLOCK; at += BLOCK) {
        CHECK(pread(counters, block, BLOCK, at) == BLOCK);
        block[7]++;
        CHECK(pwrite(counters, block, BLOCK, at) == BLOCK);
    }
}

/* Lets a descriptor that has just made many appends overwrite its file, in one of three ways. */
static void append_and_overwrite(int way) {
    int log = open("log", O_RDWR | O_CREAT | O_APPEND, 0600);
    int other = way == 0 ? open("log", O_RDWR) : -1;
    CHECK(pwrite(log, "first\n", 6, 0) == 6 && lseek(log, 0, SEEK_CUR) == 0);
    for (int i = 0; i < 200; i++) CHECK(write(log, "line\n", 5) == 5);
    if (way == 1) other = open("log", O_RDWR);
    CHECK(way == 2 ? fcntl(log, F_SETFL, 0) == 0 : dup2(other, log) == log && close(other) == 0);
    char count;
    CHECK(pread(log, &count, 1, way) == 1 && lseek(log, way, SEEK_SET) == way);
    count++;
    CHECK(write(log, &count, 1) == 1 && close(log) == 0);
}

/* Lets a descriptor that has just extended one file overwrite another one at the same offset. The
 * other file is opened before the writes, or after them in one of two ways. */
static void extend_and_switch(int way) {
    pid_t child = fork();
    if (child == 0) {
        close(grown), close(appended), close(counters);
        int other = way == 0 ? open("switched", O_RDWR) : -1;
        int file = open("extended", O_WRONLY | O_CREAT | O_TRUNC, 0600);
        for (int i = 0; i < 200; i++) CHECK(write(file, "line\n", 5) == 5);
        if (way > 0) other = open("switched", way == 1 ? O_RDWR : O_RDWR | O_CREAT, 0600);
        CHECK(dup2(other, file) == file && lseek(file, 1000, SEEK_SET) == 1000);
        char count;
        CHECK(pread(file, &count, 1, 1000) == 1);
        count++;
        _exit(write(file, &count, 1) != 1);
    }
    int status;
    CHECK(waitpid(child, &status, 0) == child && status == 0);
}

static void create(const char *name) {
    int file = open(name, O_WRONLY | O_CREAT | O_EXCL, 0600);
    CHECK(write(file, name, 5) == 5 && fchmod(file, 0440) == 0 && close(file) == 0);
}

/* Changes new files before the mailbox has recorded their creation, with and without a stop. Each
 * can reuse the inode of an empty file, whose grant would cover the first write. */
static void change_new_files_immediately(int step) {
    char name[32];
    for (int i = 0; i < 40; i++) {
        sprintf(name, "tree/new%d-%d", step, i);
        int file = open("tree/empty", O_WRONLY | O_CREAT | O_EXCL, 0600);
        CHECK(file >= 0 && close(file) == 0 && unlink("tree/empty") == 0);
        file = open(name, O_WRONLY | O_CREAT | O_EXCL, 0600);
        CHECK(i % 4 ? write(file, name, 5) == 5 : ftruncate(file, 5) == 0);
        CHECK(close(file) == 0);
    }
}

/* Replaces the wait at the second point, so that the failure finds the mailbox in use. */
static void create_until_killed(void) {
    char name[32];
    for (int i = 0;; i++, usleep(i / 10)) {
        sprintf(name, "tree/extra%d", i);
        create(name);
        if (i % 3 == 0) CHECK(unlink(name) == 0);
        if (i == 300) fprintf(stderr, "point 2\n");
    }
}

/* Passes paths that barely fit into the mailbox, longer ones, and invalid ones. */
static void use_long_paths(int step) {
    char first[256], second[256];
    for (int length = 240; length < 256; length++) {
        sprintf(first, "tree/%0*d", length - 5, step);
        sprintf(second, "tree/x%0*d", 489 - length, step);
        create(first);
        CHECK(length % 2 ? link(first, second) == 0 : linkat(AT_FDCWD, first, AT_FDCWD, second, 0) == 0);
        CHECK(length % 2 ? unlink(first) == 0 : unlinkat(AT_FDCWD, first, 0) == 0);
        CHECK(length % 2 ? rename(second, first) == 0 : renameat(AT_FDCWD, second, AT_FDCWD, first) == 0);
    }
    char *volatile unmapped = (char *)8;
    CHECK(unlink(unmapped) == -1 && errno == EFAULT && rename(first, unmapped) == -1 && errno == EFAULT);
}

static void copy(int step) {
    char name[32];
    int ends[2];
    off_t from = 7, to = 0;
    sprintf(name, "/copy%d", step % 3);
    struct open_how how = {O_RDWR | O_CREAT, 0600, RESOLVE_IN_ROOT};
    int file = syscall(SYS_openat2, AT_FDCWD, name, &how, sizeof how);
    CHECK(lseek(file, 0, SEEK_END) >= 0 && sendfile(file, counters, &from, 3) == 3 && from == 10);
    CHECK(copy_file_range(grown, &to, file, NULL, 4, 0) == 4 && to == 4);
    CHECK(pipe(ends) == 0 && write(ends[1], "spliced", 7) == 7);
    CHECK(splice(ends[0], NULL, file, NULL, 1 << 20, 0) == 7);
    close(file), close(ends[0]), close(ends[1]);
    /* The kernel refuses an output that is open for appending. */
    if (sendfile(1, grown, &to, 2) != 2) CHECK(fcntl(1, F_GETFL) & O_APPEND && write(1, "n\n", 2) == 2);
}

int main(void) {
    grown = open("grown", O_RDWR | O_CREAT, 0600);
    appended = open("appended", O_WRONLY | O_CREAT | O_APPEND, 0600);
    counters = open("counters", O_RDWR | O_CREAT, 0600);
    CHECK(close(creat("switched", 0600)) == 0 && truncate("switched", BLOCK) == 0);
    CHECK(ftruncate(counters, BLOCKS * BLOCK) == 0 && mkdir("tree", 0700) == 0);
    for (int step = 0; step < STEPS; step++) {
        if (step == 140 && access("../endless", F_OK) == 0) create_until_killed();
        begin_step(step);
        if (step % 8 != 3) continue;
        pthread_t other;
        CHECK(pthread_create(&other, NULL, extend, NULL) == 0);
        extend(NULL);
        CHECK(pthread_join(other, NULL) == 0);
        increment(step * 200 % BLOCKS);
        copy(step);
        use_long_paths(step);
        change_new_files_immediately(step);
        append_and_overwrite(step % 3);
        extend_and_switch(step % 3);
        for (int i = 0; i < 20; i++) {
            create("journal");
            CHECK(unlink("journal") == 0);
        }
        for (int i = 0; i < 20; i++) {
            char name[32];
            sprintf(name, "tree/%d-%d", step, i);
            create(name);
            dprintf(1, "%s\n", name);
        }
    }
}

/* Changes to files that are hard to undo. The argument selects a case. */
#include "steps.h"

#include <linux/fs.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/stat.h>

static char data[1 << 20];

static void put(const char *prefix, int number, int flags, size_t size) {
    char name[32];
    snprintf(name, sizeof name, "%s%d", prefix, number);
    int file = open(name, O_WRONLY | O_CREAT | flags, 0644);
    CHECK(write(file, data, size) == (ssize_t)size && close(file) == 0);
}

/* Ends with many writes whose records are not synced. */
static void writes(int step) {
    static int table, stream;
    int value;
    if (step == 0) {
        CHECK(ftruncate(table = open("table", O_RDWR | O_CREAT, 0644), 2 << 20) == 0);
        CHECK((stream = creat("stream", 0644)) >= 0);
        for (int i = 0; i < 3; i++) put("input", i, 0, i + 1);
    }
    if (step == 70) CHECK(unlink("input0") == 0 && rename("input1", "input2") == 0);
    if (step >= 80) put("new", 0, step == 80 ? O_EXCL : O_APPEND, 3);
    CHECK(pread(table, &value, 4, step * 999) == 4 && value++ == 0);
    CHECK(pwrite(table, &value, 4, step * 999) == 4);
    CHECK(lseek(stream, 0, SEEK_END) == step * 4 && write(stream, &step, 4) == 4);
    put("log", 0, O_APPEND, 5);
}

/* Leaves names that the test reuses. */
static void names(int step) {
    if (step != 100) return;
    CHECK(symlink("target", "link") == 0 && mkfifo("fifo", 0600) == 0);
    put("output", 0, O_EXCL, 100);
    if (close(open("temporary", O_CREAT | O_EXCL, 0600)) == 0) CHECK(unlink("temporary") == 0);
}

static void backups(int step) {
    if (step == 0) put("large", 0, 0, sizeof data), put("small", 0, 0, 1);
    if (step == 100) put("large", 0, O_TRUNC, 1);
    if (step == 100) CHECK(unlink("small0") == 0);
}

/* Changes read-only files and mappings, and clones a file as `cp` does. */
static void indirect(int step) {
    static int files[2], *map;
    if (step % 100 == 0) files[step / 100] = creat(step ? "late" : "early", 0444);
    CHECK(dprintf(files[step / 100], "%d\n", step) > 0);
    if (step == 0) {
        for (int i = 0; i < 2; i++) put("mapped", i, 0, sizeof data);
        map = mmap(NULL, 8192, PROT_READ, MAP_SHARED, open("mapped0", O_RDWR), 0);
        mmap(map + 1024, 4096, PROT_WRITE, MAP_SHARED | MAP_FIXED, open("mapped1", O_RDWR), 0);
        put("clone", 0, 0, 1);
    }
    if (step == 100) {
        int clone = open("clone0", O_WRONLY);
        CHECK(mprotect(map, 4096, PROT_WRITE) == 0 && lseek(clone, 0, SEEK_END) == 1);
        if (ioctl(clone, FICLONE, open("mapped0", O_RDONLY))) put("clone", 0, 0, sizeof data);
        map[0]++, map[1024]++;
    }
}

/* Makes a mapping writable at a call site of `mprotect` that is used too often to stop each time.
 * The file is mapped with `access` in step `first`, and is read-only from then on. */
static void unprotect(int step, int first, int access) {
    static int *map, *private;
    if (step == 0) put("mapped", 0, 0, 4096);
    if (step == 0) private = mmap(NULL, 4096, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    for (int i = 0; i < 10; i++) CHECK(mprotect(private, 4096, PROT_WRITE) == 0);
    if (step == first) {
        map = mmap(NULL, 4096, access, MAP_SHARED, open("mapped0", O_RDWR), 0);
        CHECK(mprotect(map, 4096, PROT_READ) == 0);
    }
    if (step == 100) CHECK(mprotect(map, 4096, PROT_WRITE) == 0 && ++map[0]);
}

static void protected_before_checkpoint(int step) { unprotect(step, 0, PROT_WRITE); }

static void protected_after_checkpoint(int step) { unprotect(step, 90, PROT_READ); }

/* Discards the files `in0` to `in19` in four ways, and writes as much again. */
static void convert(int step) {
    char name[32];
    if (step >= 20) return;
    memset(data, step, sizeof data);
    snprintf(name, sizeof name, "in%d", step);
    if (step < 10) put("out", step, step % 2 ? O_APPEND : 0, sizeof data);
    if (step < 10) CHECK(unlink(name) == 0);
    if (step >= 10 && step < 14) put("next", 0, 0, sizeof data), rename("next0", name);
    if (step >= 14) put("in", step, step % 2 ? O_TRUNC : 0, sizeof data);
}

int main(int count, char **arguments) {
    CHECK(count == 2);
    memset(data, 'x', sizeof data);
    for (int step = 0; step < STEPS; step++) {
        begin_step(step);
#define CASE(name) if (strcmp(arguments[1], #name) == 0) name(step)
        CASE(writes); CASE(names); CASE(backups); CASE(indirect); CASE(convert);
        CASE(protected_before_checkpoint); CASE(protected_after_checkpoint);
    }
    return 0;
}

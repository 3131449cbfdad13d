/* Changes files in many ways. The arguments select cases; the default is all of them. */
#include "steps.h"

#include <dirent.h>
#include <sys/file.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/uio.h>

static const char *numbered(const char *prefix, int number) {
    static char names[4][64];
    static int next;
    char *name = names[next++ % 4];
    snprintf(name, sizeof names[0], "%s%d", prefix, number);
    return name;
}

static void put(const char *path, const char *mode, int value) {
    FILE *file = fopen(path, mode);
    CHECK(file && fprintf(file, "%d\n", value) > 0 && fclose(file) == 0);
}

static int get(const char *path) {
    int value = 0;
    FILE *file = fopen(path, "r");
    if (file) CHECK(fscanf(file, "%d", &value) == 1 && fclose(file) == 0);
    return value;
}

static void increment(int file, off_t offset) {
    int value = 0;
    CHECK(pread(file, &value, sizeof value, offset) >= 0);
    value++;
    CHECK(pwrite(file, &value, sizeof value, offset) == sizeof value);
}

static void append(int step) { put("log", "a", step); }

static void counter(int step) {
    static int file;
    if (step == 0) CHECK((file = open("counter", O_RDWR | O_CREAT | O_EXCL, 0640)) >= 0);
    static struct stat first, now;
    struct statx extended;
    CHECK(fstat(file, step ? &now : &first) == 0 && stat("counter", &now) == 0);
    CHECK(statx(file, "", AT_EMPTY_PATH, STATX_INO, &extended) == 0);
    CHECK(now.st_ino == first.st_ino && extended.stx_ino == first.st_ino);
    increment(file, 0);
    increment(file, step * 100);
}

static void rewrite(int step) { put("total", "w", get("total") + step); }

static void rotate(int step) {
    static FILE *file;
    if (step % 25 == 0) {
        if (file) CHECK(fclose(file) == 0 && rename("out.txt", numbered("out.", step)) == 0);
        CHECK(file = fopen("out.txt", "w"));
    }
    CHECK(fprintf(file, "%d\n", step) > 0 && fflush(file) == 0);
}

static void replace(int step) {
    static int file;
    if (step == 0) put("state", "w", 0);
    if (step % 30 == 0) CHECK((file = open("state.tmp", O_WRONLY | O_CREAT | O_EXCL, 0644)) >= 0);
    CHECK(dprintf(file, "%d\n", get("state") + 1) > 0);
    if (step % 30 == 19) CHECK(rename("state.tmp", "state") == 0);
    if (step % 30 == 29) close(file);
}

static void scratch(int step) {
    static FILE *files[5];
    if (step == 0) {
        char name[] = "scratchXXXXXX";
        CHECK((files[0] = fdopen(mkstemp(name), "w+")) && unlink(name) == 0);
        CHECK((files[1] = tmpfile()) && (files[2] = fdopen(memfd_create("scratch", 0), "w+")));
        CHECK((files[3] = fopen("early", "w+")) && (files[4] = fopen("late", "w+")));
    }
    if (step == 50) CHECK(unlink("early") == 0);
    if (step == 100) CHECK(unlink("late") == 0);
    for (int i = 0; i < 5; i++) {
        CHECK(fprintf(files[i], "%999d\n", step) > 0 && fflush(files[i]) == 0);
        if (step < STEPS - 1) continue;
        int sum = 0, value;
        rewind(files[i]);
        while (fscanf(files[i], "%d", &value) == 1) sum += value;
        printf("scratch %d: %d\n", i, sum);
    }
}

/* Consumes a queue of directories, and checks that it sees no entries that it did not create. */
static void directories(int step) {
    if (step == 0) CHECK(mkdir("queue", 0750) == 0);
    CHECK(mkdir(numbered("queue/", step), 0755) == 0);
    int directory = open(numbered("queue/", step), O_DIRECTORY), entries = 0;
    CHECK(symlinkat("../../log", directory, "link") == 0 && mkfifoat(directory, "fifo", 0600) == 0);
    CHECK(close(directory) == 0);
    if (step < 30) return;
    CHECK(rename(numbered("queue/", step - 30), "queue/done") == 0 && chdir("queue/done") == 0);
    CHECK(unlink("link") == 0 && rmdir("../done") < 0 && unlink("fifo") == 0);
    CHECK(chdir("../..") == 0 && rmdir("queue/done") == 0);
    DIR *listing = opendir("queue");
    while (readdir(listing)) entries++;
    CHECK(closedir(listing) == 0 && entries == 2 + 30);
}

static void links(int step) {
    if (step == 0) put("left", "w", 1), put("right", "w", 2);
    CHECK(renameat2(AT_FDCWD, "left", AT_FDCWD, "right", RENAME_EXCHANGE) == 0 || errno == EINVAL);
    if (step % 7 == 0) CHECK(link("left", numbered("link", step)) == 0);
    if (step % 7 == 1) put("left", "r+", get("left") + 1);
    put(numbered("frozen", step / 50), "a", step);
    if (step % 50 == 49) CHECK(chmod(numbered("frozen", step / 50), 0444) == 0);
}

/* Rewrites a file that is large enough to be backed up next to it. */
static void large(int step) {
    static int data[1 << 19];
    if (step % 40 != 0) return;
    int file = open("large", O_RDONLY);
    if (file >= 0) CHECK(read(file, data, sizeof data) == sizeof data && close(file) == 0);
    for (int i = 0; i < 1 << 19; i++) data[i] += i ^ step;
    struct iovec halves[] = {{data, sizeof data / 2}, {data + (1 << 18), sizeof data / 2}};
    CHECK((file = creat("large", 0644)) >= 0 && writev(file, halves, 2) == sizeof data);
    CHECK(close(file) == 0);
}

static void resize(int step) {
    static int file, copy;
    struct stat status;
    if (step == 0) CHECK((copy = dup(file = open("resized", O_RDWR | O_CREAT, 0644))) >= 0);
    CHECK(flock(file, LOCK_EX) == 0 && fstat(file, &status) == 0);
    CHECK(dprintf(step % 2 ? file : copy, "%d %ld\n", step, status.st_size) > 0);
    if (step % 23 == 0) CHECK(ftruncate(file, status.st_size / 2) == 0);
    if (step % 37 == 0) CHECK(posix_fallocate(file, status.st_size, 100) == 0);
    if (step % 41 == 0) CHECK(lseek(copy, 3, SEEK_SET) == 3);
}

static void mapped(int step) {
    static int *shared, *private;
    if (step == 0) {
        int file = open("mapped", O_RDWR | O_CREAT, 0644);
        CHECK(ftruncate(file, 1 << 16) == 0);
        shared = mmap(NULL, 1 << 16, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
        private = mmap(NULL, 1 << 16, PROT_READ | PROT_WRITE, MAP_PRIVATE, file, 0);
        CHECK(shared != MAP_FAILED && private != MAP_FAILED && close(file) == 0);
    }
    shared[step % 16 * 1024] += ++private[0];
}

/* Zeroes, discards and hides the private pages of mapped files. */
static void views(int step) {
    enum { PAGE = 4096, SIZE = 256 * PAGE };
    static char *maps[2], ones[SIZE];
    for (int i = 0; step == 0 && i < 2; i++) {
        int file = open(numbered("private", i), O_RDWR | O_CREAT, 0644);
        CHECK(write(file, memset(ones, 1, SIZE), SIZE) == SIZE);
        maps[i] = mmap(NULL, SIZE, PROT_READ | PROT_WRITE, MAP_PRIVATE, file, 0);
        CHECK(close(file) == 0 && (i == 0 || unlink("private1") == 0));
        memset(maps[i], 0, SIZE / 2);
    }
    if (step < 50) CHECK(madvise(maps[0] + step * PAGE, PAGE, MADV_DONTNEED) == 0);
    CHECK(mprotect(maps[1], SIZE, step < STEPS - 1 ? PROT_NONE : PROT_READ) == 0);
    if (step < STEPS - 1) return;
    for (int i = 0; i < 2 * SIZE; i += PAGE) putchar('0' + maps[i / SIZE][i % SIZE]);
}

/* Restarts a log, which the test may hold open for writing. */
static void restart(int step) {
    static int file;
    int flags = O_WRONLY | O_CREAT | O_TRUNC | O_APPEND;
    if (step % 100 == 0) CHECK((file = open("recent", flags, 0644)) >= 0);
    CHECK(dprintf(file, "%d\n", step) > 0 && unlink("recent/") < 0);
}

/* Keeps writing to a file after giving it another name. */
static void publish(int step) {
    static int file;
    if (step == 0) {
        CHECK((file = open("draft", O_WRONLY | O_CREAT, 0644)) >= 0);
        CHECK(link("draft", "published") == 0 && unlink("draft") == 0);
    }
    CHECK(dprintf(file, "%d\n", step) > 0);
}

static void children(int step) {
    if (step % 20 != 5) return;
    char command[64];
    snprintf(command, sizeof command, "echo %d >> child.log; echo child %d", step, step);
    fflush(stdout);
    CHECK(system(command) == 0);
    FILE *pipe = popen("wc -l < child.log", "r");
    CHECK(fgets(command, sizeof command, pipe) && pclose(pipe) == 0);
    printf("lines %s", command);
}

#define CASE(name) {#name, name}
static const struct {
    const char *name;
    void (*step)(int);
} cases[] = {
    CASE(append), CASE(counter), CASE(rewrite), CASE(rotate), CASE(replace), CASE(scratch),
    CASE(directories), CASE(links), CASE(large), CASE(resize), CASE(mapped), CASE(children),
    CASE(views), CASE(restart), CASE(publish),
};

int main(int count, char **names) {
    for (int step = 0; step < STEPS; step++) {
        begin_step(step);
        for (size_t i = 0; i < sizeof cases / sizeof *cases; i++) {
            int is_selected = count == 1;
            for (int j = 1; j < count; j++) is_selected |= strcmp(names[j], cases[i].name) == 0;
            if (is_selected) cases[i].step(step);
        }
        printf("step %d\n", step);
        if (step % 3 == 0) fflush(stdout);
    }
    return 0;
}

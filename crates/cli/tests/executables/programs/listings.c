/* Consumes a directory through several streams, and checks that each returns every entry once. */
#include "steps.h"

#include <dirent.h>
#include <sys/stat.h>
#include <sys/syscall.h>

static int next(DIR *stream) {
    struct dirent *entry;
    while ((entry = readdir(stream)) && entry->d_name[0] == '.') {}
    CHECK(!entry || entry->d_type == DT_REG || entry->d_type == DT_UNKNOWN);
    return entry ? atoi(entry->d_name) : -1;
}

/* Reads one entry with the legacy system call, through a duplicate of the descriptor. */
static int next_legacy(int directory) {
    char entry[240], *name = entry + 18;
    int copy = dup(directory);
    do CHECK(syscall(SYS_getdents, copy, entry, sizeof entry) > 0);
    while (*name == '.');
    close(copy);
    return atoi(name);
}

/* The names are long, so that a stream's buffer holds only some of them. */
static const char *path(const char *directory, int number) {
    static char text[256];
    snprintf(text, sizeof text, "%s/%0200d", directory, number);
    return text;
}

int main(void) {
    static int seen[2][STEPS];
    CHECK(mkdir("queue", 0755) == 0 && mkdir("fixed", 0755) == 0);
    for (int i = 0; i < STEPS; i++) CHECK(close(creat(path("queue", i), 0644)) == 0);
    for (int i = 0; i < STEPS; i++) CHECK(close(creat(path("fixed", i), 0644)) == 0);
    DIR *queue = opendir("queue"), *fixed = opendir("fixed");
    int raw = open("fixed", O_DIRECTORY), order[STEPS];
    long positions[STEPS];
    for (int step = 0; step < STEPS; step++) {
        begin_step(step);
        CHECK(unlink(path("queue", next(queue))) == 0);
        positions[step] = telldir(fixed);
        CHECK((order[step] = next(fixed)) >= 0 && !seen[0][order[step]]++);
        CHECK(!seen[1][next_legacy(raw)]++);
        DIR *nested = opendir("fixed");
        CHECK(next(nested) >= 0 && closedir(nested) == 0);
    }
    CHECK(next(queue) < 0 && next(fixed) < 0);
    for (int i = STEPS - 1; i > 0; i -= 7) {
        seekdir(fixed, positions[i]);
        CHECK(next(fixed) == order[i]);
    }
    CHECK(close(creat("queue/7", 0644)) == 0);
    rewinddir(queue);
    CHECK(next(queue) == 7 && next(queue) < 0);
    return 0;
}

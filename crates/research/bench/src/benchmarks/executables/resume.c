/* The workload of the benchmarks for resuming large jobs.
 *
 * Usage: workload MIB PROCESSES
 *
 * Each of the processes fills its own MIB MiB with random data. The first then prints "ready", and
 * executes the numbered steps for which a file appears:
 *
 *   change-N    changes a random 1 % of its pages, and prints "changed"
 *   touch-N     makes all processes read each of their pages, and prints "running TIME" before and
 *               "touched TIME" after that. Then verifies the contents, and prints "verified 1"
 *
 * Meanwhile it prints "gap SECONDS" after each standstill. TIME is the time of day in seconds.
 */
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

enum { WORDS = 512 };

/* The first word of a page counts its changes, and determines the others. */
static uint64_t (*memory)[WORDS], changes;
static long pages;

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_REALTIME, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static uint64_t word_of(long page, int index) {
    uint64_t word = (memory[page][0] << 40) + page * WORDS + index;
    return (word ^ word >> 29) * 0xbf58476d1ce4e5b9;
}

static void set_version(long page, uint64_t version) {
    memory[page][0] = version;
    for (int index = 1; index < WORDS; index++) memory[page][index] = word_of(page, index);
}

static char touch(void) {
    uint64_t sum = 0;
    for (long page = 0; page < pages; page++) sum += memory[page][0];
    return sum == changes;
}

static int verify(void) {
    for (long page = 0; page < pages; page++)
        for (int index = 1; index < WORDS; index += 73)
            if (memory[page][index] != word_of(page, index)) return 0;
    return 1;
}

static int exists(const char *kind, int step) {
    char name[32];
    snprintf(name, sizeof name, "%s-%d", kind, step);
    return access(name, F_OK) == 0;
}

/* Waits for one answer from each child, and returns whether all are positive. */
static int await_children(int answers, long children) {
    char answer, is_intact = 1;
    while (children--) is_intact &= read(answers, &answer, 1) == 1 && answer;
    return is_intact;
}

int main(int count, char **arguments) {
    if (count != 3) return 2;
    long children = atol(arguments[2]) - 1, forked = 0;
    int requests[children + 1], answers[2], is_child = 0, own[2];
    if (pipe(answers) != 0) return 1;
    while (forked < children && !is_child) {
        if (pipe(own) != 0) return 1;
        is_child = fork() == 0;
        close(own[is_child]);
        requests[forked++] = own[1];
    }
    if (is_child) while (--forked) close(requests[forked - 1]);

    pages = atol(arguments[1]) * 256;
    if (!(memory = aligned_alloc(sizeof *memory, pages * sizeof *memory))) return 1;
    for (long page = 0; page < pages; page++) set_version(page, 0);
    if (is_child) {
        char answer = 1;
        while (write(answers[1], &answer, 1) == 1 && read(own[0], &answer, 1) == 1) answer = touch();
        return 0;
    }

    await_children(answers[0], children);
    fputs("ready\n", stderr);
    for (int step = 0;;) {
        double before = now();
        if (exists("change", step)) {
            for (long i = 0; i < pages / 100; i++, changes++) {
                long page = random() % pages;
                set_version(page, memory[page][0] + 1);
            }
            fputs("changed\n", stderr), step++;
        } else if (exists("touch", step)) {
            fprintf(stderr, "running %.4f\n", now());
            for (long child = 0; child < children; child++)
                if (write(requests[child], "", 1) != 1) return 1;
            int is_intact = touch() & await_children(answers[0], children);
            fprintf(stderr, "touched %.4f\n", now());
            fprintf(stderr, "verified %d\n", is_intact && verify()), step++;
        } else {
            usleep(500);
            if (now() - before >= 0.003) fprintf(stderr, "gap %.4f\n", now() - before);
        }
    }
}

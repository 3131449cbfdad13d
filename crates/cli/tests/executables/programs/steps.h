/* A loop of 200 steps, with two points at which a test can hold the program.
 *
 * If STEPS_CONTROL names a directory, the program waits at step 60 until the file `1` exists there,
 * and at step 140 for the file `2`. In between it has a pipe in packet mode open, which prevents
 * checkpoints. A failure at the second point therefore rolls back exactly 80 steps. Once the file
 * `started` exists, a program that starts over fails.
 */
#ifndef _GNU_SOURCE
#define _GNU_SOURCE
#endif
#include <errno.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { STEPS = 200 };

#define CHECK(condition)                                                                           \
    do {                                                                                           \
        if (!(condition)) {                                                                        \
            fprintf(stderr, "line %d: %s failed (%s)\n", __LINE__, #condition, strerror(errno));   \
            exit(3);                                                                               \
        }                                                                                          \
    } while (0)

static void hold(const char *control, int point) {
    char path[4096];
    snprintf(path, sizeof path, "%s/%d", control, point);
    fprintf(stderr, "point %d\n", point);
    for (int delay = 2000; access(path, F_OK) != 0; delay += delay < 50000 ? 100 : 0) usleep(delay);
}

/* Call this at the start of each step. STEPS_DELAY makes a step take that many microseconds. */
static void begin_step(int step) {
    static int blocker[2];
    const char *control = getenv("STEPS_CONTROL"), *delay = getenv("STEPS_DELAY");
    if (delay) usleep(atoi(delay));
    if (control && step == 1) {
        char started[4096];
        snprintf(started, sizeof started, "%s/started", control);
        CHECK(access(started, F_OK) != 0);
    } else if (control && step == 60) {
        hold(control, 1);
        CHECK(pipe2(blocker, O_DIRECT) == 0);
    } else if (control && step == 140) {
        hold(control, 2);
        close(blocker[0]), close(blocker[1]);
    }
}

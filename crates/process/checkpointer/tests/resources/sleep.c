/* Blocking calls continue after a restore, even if the kernel has already restarted them. */
#include "resource.h"
#include <linux/futex.h>
#include <poll.h>

static volatile int has_started;

static void *sleep_forever(void *index) {
    struct timespec hour = {3600};
    int word = 0, ends[2], kind = (long)index % 4;
    /* Each call starts after the first restore, so that no earlier pause has seen it. */
    while (!has_started) usleep(1000);
    if (kind == 0) syscall(SYS_futex, &word, FUTEX_WAIT, 0, &hour);
    if (kind == 1) nanosleep(&hour, NULL);
    if (kind == 2) poll(NULL, 0, 3600000);
    if (kind == 3) CHECK(pipe(ends) == 0 && write(ends[1], calloc(99, PAGE), 99 * PAGE));
    CHECK(!"the sleep has ended");
}

static void create(void) {
    for (long i = 0; i < 12; i++) start_thread(sleep_forever, (void *)i);
}

static void verify(void) {
    /* After a restore, this file makes all threads stop at each system call. */
    int file = open("/proc/self/stat", O_RDONLY);
    has_started = 1, usleep(50000), close(file);
    /* Opening it again interrupts the sleeps. */
    CHECK(open("/proc/self/stat", O_RDONLY) >= 0);
    usleep(50000);
}

/* System calls that behave differently if another thread executes them on the caller's behalf. */
#include "steps.h"

#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <sys/time.h>

/* The reader changes a page of the buffer that the blocked writer has pinned. */
static struct {
    long received;
    char bytes[1 << 20];
} shared;
static int ends[2];
static volatile sig_atomic_t ticks;

static void *drain(void *unused) {
    char bytes[50000];
    for (long count; (count = read(ends[0], bytes, sizeof bytes)) > 0;) shared.received += count;
    return unused;
}

static void on_tick(int signal) { ticks++; }

int main(void) {
    pthread_t reader;
    CHECK(pipe(ends) == 0 && pthread_create(&reader, NULL, drain, NULL) == 0);
    /* The companion handles these calls, so it has distributed the threads before the next ones. */
    for (int i = 0; i < 100; i++) CHECK(write(ends[1], "", 1) == 1);
    for (int i = 0; i < 5; i++) printf("%zd\n", write(ends[1], shared.bytes, sizeof shared.bytes));

    /* The kernel reads the memory at home, so the threads must be there while this file is open. */
    int memory = open("/proc/self/mem", O_RDONLY);
    for (volatile long i = 0; i < 300; i++) {
        long copy;
        CHECK(pread(memory, &copy, sizeof copy, (off_t)&i) == sizeof copy && copy == i);
        usleep(2000);
    }
    close(memory);

    signal(SIGPROF, on_tick);
    CHECK(setitimer(ITIMER_PROF, &(struct itimerval){{0, 100000}, {0, 100000}}, NULL) == 0);
    while (ticks < 8) {}
    CHECK(setitimer(ITIMER_PROF, &(struct itimerval){0}, NULL) == 0);

    close(ends[1]);
    pthread_join(reader, NULL);
    printf("%ld\n", shared.received);
    return 0;
}

/* Two busy threads, which start on the same one of two stations because an idle thread is created
 * between them. They compute until they find each other on different CPUs. */
#include "steps.h"

#include <pthread.h>
#include <sched.h>
#include <stdatomic.h>
#include <sys/syscall.h>

static cpu_set_t allowed;
static _Atomic int halves[2] = {-1, -1}, is_balanced;

/* Returns whether the calling thread runs in the upper half of the CPUs, which is that of the
 * second station. */
static int current_half(void) {
    int lower_cpus = 0, current = sched_getcpu();
    for (int cpu = 0; cpu < current; cpu++) lower_cpus += CPU_ISSET(cpu, &allowed);
    return lower_cpus >= CPU_COUNT(&allowed) / 2;
}

static void *compute(void *argument) {
    long id = (long)argument;
    while (!is_balanced) {
        for (volatile int i = 0; i < 10000000; i++) {}
        halves[id] = current_half();
        if (halves[!id] == !halves[id]) is_balanced = 1;
    }
    return NULL;
}

static void *sleep_forever(void *unused) {
    for (;;) sleep(1000);
    return unused;
}

int main(void) {
    enum { FUTEX_BARRIER = 64 };
    static int word;
    pthread_t idle, busy[2];
    CHECK(sched_getaffinity(0, sizeof allowed, &allowed) == 0);
    CHECK(pthread_create(&idle, NULL, sleep_forever, NULL) == 0);
    /* Only the nodes have a futex operation for barriers. */
    while (syscall(SYS_futex, &word, FUTEX_BARRIER, 1) < 0) usleep(10000);
    for (long id = 0; id < 2; id++) {
        CHECK(pthread_create(&busy[id], NULL, compute, (void *)id) == 0);
        CHECK(pthread_create(&idle, NULL, sleep_forever, NULL) == 0);
    }
    for (int id = 0; id < 2; id++) pthread_join(busy[id], NULL);
    puts("balanced");
}

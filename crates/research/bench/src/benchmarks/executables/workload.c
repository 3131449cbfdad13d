/* The workload of the benchmarks for unmodified executables.
 *
 * Usage: workload MIB PERCENT THREADS PASSES
 *
 * Fills MIB MiB with random data. In each pass, the threads then change every word of PERCENT % of
 * the pages, which are spread evenly. The messages on standard error are:
 *
 *   ready            the memory is filled
 *   gap SECONDS      a thread has continued after a standstill (if PERCENT < 100 or ALWAYS_TIMED)
 *   restored TIME    the first thread has computed for the first time after a restore
 *   pass TIME        it has since completed a whole pass
 *
 * TIME is the time of day in seconds.
 */
#include <pthread.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <time.h>

#ifndef ALWAYS_TIMED
#define ALWAYS_TIMED 0
#endif

enum { PAGE_WORDS = 512, PAGES_PER_CLOCK_READ = 16, THREADS_MAX = 256 };
static const double GAP_MIN = 0.002;

static uint64_t *memory;
static long pages, stride, threads, passes;

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_REALTIME, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static uint64_t mix(uint64_t word) { return (word ^ word >> 29) * 0xbf58476d1ce4e5b9 + 1; }

/* Returns a number that changes with a restore: the time at which /proc/self was first accessed. */
static long identify_process(void) {
    struct stat status;
    return stat("/proc/self", &status) == 0 ? status.st_ctim.tv_nsec : 0;
}

static void *work(void *argument) {
    long index = (long)argument, count = 0, report_at = -1, process = identify_process();
    long first = pages * index / threads, end = pages * (index + 1) / threads;
    double last = now();
    for (long pass = 0; pass < passes; pass++) {
        for (long page = first; page < end; page += stride) {
            uint64_t *words = memory + page * PAGE_WORDS;
            for (int word = 0; word < PAGE_WORDS; word++) words[word] = mix(words[word]);
            if ((stride == 1 && !ALWAYS_TIMED) || ++count % PAGES_PER_CLOCK_READ != 0) continue;
            double time = now();
            if (time - last >= GAP_MIN) {
                fprintf(stderr, "gap %.4f\n", time - last);
                if (index == 0 && process != identify_process()) {
                    fprintf(stderr, "restored %.4f\n", time);
                    process = identify_process(), report_at = pass + 1;
                }
                time = now();
            }
            last = time;
        }
        if (pass == report_at) fprintf(stderr, "pass %.4f\n", now());
    }
    return NULL;
}

int main(int count, char **arguments) {
    if (count != 5) return 2;
    pages = atol(arguments[1]) * 256, stride = 100 / atol(arguments[2]);
    threads = atol(arguments[3]), passes = atol(arguments[4]);
    memory = aligned_alloc(PAGE_WORDS * sizeof *memory, pages * PAGE_WORDS * sizeof *memory);
    if (!memory || threads > THREADS_MAX) return 1;
    for (long word = 0; word < pages * PAGE_WORDS; word++) memory[word] = mix(mix(word));
    fputs("ready\n", stderr);
    pthread_t ids[THREADS_MAX];
    for (long i = 1; i < threads; i++) pthread_create(&ids[i], NULL, work, (void *)i);
    work(0);
    for (long i = 1; i < threads; i++) pthread_join(ids[i], NULL);
    uint64_t sum = 0;
    for (long page = 0; page < pages; page++) sum += memory[page * PAGE_WORDS];
    printf("%lx\n", sum);
    return 0;
}

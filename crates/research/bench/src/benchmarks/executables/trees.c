/* The workload of the benchmarks for process trees.
 *
 * Usage: workload MIB CHILDREN SECONDS
 *
 * Fills MIB MiB with random data, forks, and prints "ready". For SECONDS, or until the file `read`
 * exists, it prints "gap SECONDS" after each standstill. In the latter case, all processes then
 * verify the data, print "verified", and wait forever.
 */
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_REALTIME, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static uint64_t mix(uint64_t word) { return (word ^ word >> 29) * 0xbf58476d1ce4e5b9 + 1; }

static void verify(const uint64_t *memory, long words) {
    long word = 0;
    while (word < words && memory[word] == mix(mix(word))) word++;
    fprintf(stderr, "verified %d\n", word == words);
    for (;;) pause();
}

int main(int count, char **arguments) {
    if (count != 4) return 2;
    long words = atol(arguments[1]) << 17, children = atol(arguments[2]);
    uint64_t *memory = malloc(words * sizeof *memory);
    int gate[2];
    if (!memory || pipe(gate) != 0) return 1;
    for (long word = 0; word < words; word++) memory[word] = mix(mix(word));
    for (long child = 0; child < children; child++) {
        if (fork() != 0) continue;
        close(gate[1]);
        if (read(gate[0], &(char){0}, 1) == 1) verify(memory, words);
        return 0;
    }
    fputs("ready\n", stderr);
    for (double last = now(), end = last + atof(arguments[3]); access("read", F_OK) != 0;) {
        usleep(200);
        double time = now();
        if (time - last >= 0.002) fprintf(stderr, "gap %.4f\n", time - last);
        if ((last = time) > end) return 0;
    }
    if (write(gate[1], memory, children) == children) verify(memory, words);
    return 1;
}

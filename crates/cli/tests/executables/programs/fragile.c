/* Fails some time after it has seen the file ../unsuitable, like a program that a restore has
 * damaged. The argument is a signal to raise, or 0 for an error exit. */
#include "steps.h"
#include <signal.h>

static uint64_t table[1 << 20];

int main(int argc, char **argv) {
    FILE *log = fopen("log", "w");
    CHECK(argc == 2 && log && close(creat("input", 0600)) == 0);
    for (int i = 0; i < 1 << 20; i++) table[i] = i;
    /* A job that starts over is noticed here. */
    CHECK(access("../1", F_OK) != 0);
    hold("..", 1);
    int is_damaged = access("../unsuitable", F_OK) == 0;
    uint64_t sum = 0;
    for (int i = 0; i < 1 << 20; i++) sum += table[i] += is_damaged;
    fprintf(log, "%lu\n", sum);
    CHECK(fflush(log) == 0 && unlink("input") == 0);
    hold("..", 2);
    if (is_damaged) return raise(atoi(argv[1])), 7;
    printf("%lu\n", sum);
}

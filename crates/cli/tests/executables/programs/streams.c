/* Uses the standard streams in the way that the argument selects. */
#include "steps.h"

#include <signal.h>
#include <time.h>

static volatile sig_atomic_t is_signaled;

static void on_signal(int signal) { is_signaled = signal; }

int main(int count, char **arguments) {
    const char *mode = arguments[1];
    long sum = 0, items = 0, value;
    signal(SIGUSR1, on_signal);
    for (int step = 0; step < STEPS; step++) {
        struct timespec time;
        begin_step(step);
        clock_gettime(CLOCK_REALTIME, &time);
        if (strcmp(mode, "read") == 0) {
            for (int i = 0; i < 1000 && scanf("%ld", &value) == 1; i++) sum += value, items++;
        } else if (strcmp(mode, "times") == 0) {
            printf("step %d at %ld\n", step, time.tv_nsec);
            sum += time.tv_nsec, items++;
        } else if (strcmp(mode, "binary") == 0) {
            fwrite(&time, sizeof time, 1, stdout);
        } else if (strcmp(mode, "log") == 0 && count == 4) {
            FILE *log = fopen(arguments[2], "a");
            CHECK(log && fprintf(log, "%s %d\n", arguments[3], step) > 0 && fclose(log) == 0);
        } else if (strcmp(mode, "crash") == 0 && step == 150) {
            raise(atoi(arguments[2]));
        }
        fflush(stdout);
    }
    while (strcmp(mode, "signal") == 0 && !is_signaled) usleep(1000);
    printf("%ld items, sum %ld\n", items, sum);
    return 0;
}

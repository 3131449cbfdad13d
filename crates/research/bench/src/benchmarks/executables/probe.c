/* Runs a command, and observes from within the same job when that job is stopped.
 *
 * Usage: probe COMMAND...
 *
 * Reads the clock every 4 ms. The messages on standard error are:
 *
 *   gap SECONDS      the probe has continued after a standstill
 *   resumed TIME     it has found the file ../stopped for the first time, at this time of day
 */
#include <stdio.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

enum { PERIOD_NS = 4000000, SECOND_NS = 1000000000 };
static const double GAP_MIN = 0.008;

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_REALTIME, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

/* The deadline is a time of day, so it has passed when the job is resumed. A system that restarts
 * a relative sleep would seem slower than one that interrupts it. */
static void sleep_one_period(void) {
    struct timespec end;
    clock_gettime(CLOCK_REALTIME, &end);
    end.tv_nsec += PERIOD_NS;
    end.tv_sec += end.tv_nsec / SECOND_NS;
    end.tv_nsec %= SECOND_NS;
    clock_nanosleep(CLOCK_REALTIME, TIMER_ABSTIME, &end, NULL);
}

int main(int count, char **arguments) {
    if (count < 2) return 2;
    pid_t child = fork();
    if (child == 0) {
        execvp(arguments[1], arguments + 1);
        _exit(127);
    }
    int status = 1, has_resumed = 0;
    for (double last = now(); waitpid(child, &status, WNOHANG) == 0; sleep_one_period()) {
        if (!has_resumed && access("../stopped", F_OK) == 0) {
            fprintf(stderr, "resumed %.4f\n", now());
            has_resumed = 1;
        }
        double time = now();
        if (time - last >= GAP_MIN) fprintf(stderr, "gap %.4f\n", time - last);
        last = now();
    }
    return status != 0;
}

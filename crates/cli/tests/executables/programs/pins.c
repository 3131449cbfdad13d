/* Writes through one descriptor so often that Plurix pins it to its file, and then does what could
 * make that pin wrong. The argument selects a case. Repeating the work without a rollback gives
 * another result. */
#include "steps.h"
#include <pthread.h>
#include <sys/syscall.h>

enum { LINES = 30000, CLOSE_RANGE = 436 };
enum way { CLOSE, CLOSE_IN_THREAD, DUP2, DUP3, CLOSE_A_RANGE, SEEK_A_DUPLICATE, WAYS };

static int output;

/* Returns the number of seccomp filters, or -1 if the kernel does not report it. */
static int count_filters(void) {
    FILE *status = fopen("/proc/self/status", "r");
    char line[256];
    int count = -1;
    while (fgets(line, sizeof line, status)) sscanf(line, "Seccomp_filters: %d", &count);
    fclose(status);
    return count;
}

static void write_line(int number) {
    char line[16];
    int length = sprintf(line, "%d\n", number);
    CHECK(write(output, line, length) == length);
}

static void write_lines(void) {
    for (int i = 0; i < LINES; i++) write_line(i);
}

static int open_at_end(const char *prefix, enum way way) {
    char name[32];
    sprintf(name, "%s%d", prefix, way);
    int file = open(name, O_WRONLY | O_CREAT, 0600);
    CHECK(lseek(file, 0, SEEK_END) >= 0);
    return file;
}

static void *close_output(void *unused) {
    CHECK(close(output) == 0);
    return unused;
}

/* Increments the first byte of the output, whose offset a duplicate moves without a stop. */
static void overwrite(void) {
    char name[32], first;
    sprintf(name, "hot%d", SEEK_A_DUPLICATE);
    int reader = open(name, O_RDONLY), duplicate = dup(output);
    CHECK(read(reader, &first, 1) == 1 && lseek(duplicate, 0, SEEK_SET) == 0);
    first++;
    CHECK(write(output, &first, 1) == 1 && close(reader) == 0 && close(duplicate) == 0);
}

/* Makes the pinned descriptor refer to the end of another file, and writes there. */
static void replace(enum way way) {
    output = open_at_end("hot", way);
    int other = open_at_end("cold", way);
    write_lines();
    pthread_t thread;
    switch (way) {
    case CLOSE: close_output(NULL); break;
    case CLOSE_IN_THREAD:
        CHECK(pthread_create(&thread, NULL, close_output, NULL) == 0);
        CHECK(pthread_join(thread, NULL) == 0);
        break;
    case DUP2: CHECK(dup2(other, output) == output); break;
    case DUP3: CHECK(dup3(other, output, O_CLOEXEC) == output); break;
    case CLOSE_A_RANGE:
        if (syscall(CLOSE_RANGE, output, output, 0) != 0) close_output(NULL);
        break;
    default: overwrite();
    }
    if (fcntl(output, F_GETFD) < 0) CHECK(dup(other) == output);
    write_line(way);
    CHECK(close(other) == 0 && close(output) == 0);
}

static void replace_descriptors(void) {
    for (enum way way = 0; way < WAYS; way++) replace(way);
    /* The filter stays, and must not change the results of calls on other files. */
    for (int i = 0; i < 100; i++) {
        int input = open("hot0", O_RDONLY);
        CHECK(input == output && lseek(input, i, SEEK_SET) == i && close(input) == 0);
        CHECK(close(input) == -1 && errno == EBADF && close(-1) == -1 && errno == EBADF);
    }
}

/* Keeps appending to a log until the test has appended a line. Python's `RotatingFileHandler` is
 * among the programs that seek to the end before each append. */
static void share_log(int seeks) {
    output = open("log", O_WRONLY | O_CREAT | O_APPEND, 0600);
    write_lines();
    fprintf(stderr, "appending\n");
    for (int i = LINES; i < 3 * LINES; i++) {
        if (access("../appended", F_OK) != 0) usleep(2000);
        if (seeks) CHECK(lseek(output, 0, SEEK_END) > 0);
        write_line(i);
    }
}

int main(int count, char **arguments) {
    CHECK(count == 2);
    for (enum way way = 0; way < WAYS; way++) {
        output = open_at_end("hot", way);
        write_line(way);
        CHECK(close(output) == 0 && close(open_at_end("cold", way)) == 0);
    }
    /* The pipe of `begin_step` would prevent pins as well as checkpoints. */
    const char *control = getenv("STEPS_CONTROL");
    if (control) hold(control, 1);
    int filters = count_filters();
    if (strcmp(arguments[1], "replace") == 0) replace_descriptors();
    else share_log(strcmp(arguments[1], "seek") == 0);
    if (filters > 0 && count_filters() == filters) fprintf(stderr, "nothing is pinned\n");
    if (control) hold(control, 2);
}

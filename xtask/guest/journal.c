/* Appends to a journal and updates a counter in place. With an argument, it syncs each change. */
#include "steps.h"

int main(int count, char **arguments) {
    int journal = open("journal", O_WRONLY | O_CREAT | O_APPEND, 0644);
    int counter = open("counter", O_RDWR | O_CREAT | O_EXCL, 0644);
    for (int step = 0; step < STEPS; step++) {
        begin_step(step);
        int value = 0;
        CHECK(pread(counter, &value, sizeof value, 0) >= 0 && value++ == step);
        CHECK(pwrite(counter, &value, sizeof value, 0) == sizeof value);
        CHECK(dprintf(journal, "%d\n", step) > 0);
        if (count > 1) CHECK(fsync(journal) == 0 && fsync(counter) == 0);
        printf("step %d\n", step);
        fflush(stdout);
    }
}

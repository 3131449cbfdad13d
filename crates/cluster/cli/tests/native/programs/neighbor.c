/* Maps a large file that a process outside the job, `neighbor store`, also keeps mapped. */
#include "steps.h"
#include <sys/file.h>
#include <sys/mman.h>
#include <sys/wait.h>

enum { BYTES = 1 << 30, OFFSET = BYTES - 7 };

/* Only the mapping holds the lock afterwards. */
static char *map(int lock) {
    int file = open("../mapped", O_RDWR | O_CREAT, 0666);
    CHECK(flock(file, lock | LOCK_NB) == 0 && (lock == LOCK_UN || ftruncate(file, BYTES) == 0));
    char *mapped = mmap(NULL, BYTES, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    CHECK(mapped != MAP_FAILED && close(file) == 0);
    return mapped;
}

int main(int count, char **arguments) {
    if (count > 1) {
        map(LOCK_UN)[OFFSET] = 7;
        CHECK(creat("../stored", 0666) >= 0);
        return pause();
    }
    /* The lock ends with the mapping, although Plurix uses the open file description too. */
    for (int round = 0, status; round < 10; round++) {
        CHECK(munmap(map(LOCK_EX), BYTES) == 0);
        if (fork() == 0) _exit(*map(LOCK_EX));
        CHECK(wait(&status) > 0 && status == 0);
    }
    char *mapped = map(LOCK_UN);
    for (int step = 0; step < STEPS; step++) begin_step(step), mapped[step << 12]++;
    for (int step = 0; step < STEPS; step++) CHECK(mapped[step << 12] == 1);
    printf("%d\n", mapped[OFFSET]);
    CHECK(unlink("../mapped") == 0);
}

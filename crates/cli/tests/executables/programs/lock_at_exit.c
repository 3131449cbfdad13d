/* Starts children whose mapping holds a lock, and checks that each exit releases the lock. The
 * children have so many mappings that a checkpoint is often examining one when it exits. */
#include "steps.h"
#include <sys/file.h>
#include <sys/mman.h>
#include <sys/wait.h>

enum { ROUNDS = 200, PAGE = 4096, MAPPINGS = 4000 };

static int lock(void) {
    int file = open("lock", O_RDONLY);
    CHECK(flock(file, LOCK_EX | LOCK_NB) == 0);
    return file;
}

int main(void) {
    CHECK(close(creat("lock", 0666)) == 0);
    char *pages = mmap(NULL, MAPPINGS * PAGE, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    CHECK(pages != MAP_FAILED);
    for (int round = 0, status; round < ROUNDS; round++) {
        if (fork() == 0) {
            CHECK(mmap(NULL, PAGE, PROT_READ, MAP_SHARED, lock(), 0) != MAP_FAILED);
            for (int page = 0; page < MAPPINGS; page += 2)
                CHECK(mprotect(pages + page * PAGE, PAGE, PROT_READ) == 0);
            usleep(round % 20 * 1000);
            _exit(0);
        }
        CHECK(wait(&status) > 0 && status == 0);
        CHECK(close(lock()) == 0);
    }
    puts("done");
}

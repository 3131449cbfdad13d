/* Maps a large file that a process outside the job also keeps mapped. `neighbor store` opens the
 * file itself, and `neighbor receive` uses the job's descriptor. */
#include "steps.h"
#include <sys/file.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <sys/wait.h>

enum { BYTES = 1 << 30, OFFSET = BYTES - 7 };

/* Receives a descriptor, or sends one through a socket that is neither bound nor connected. */
static int pass(int file) {
    struct sockaddr_un address = {AF_UNIX, "../socket"};
    struct { struct cmsghdr header; int file; } control = {{CMSG_LEN(4), SOL_SOCKET, SCM_RIGHTS}, file};
    struct msghdr message = {&address, sizeof address, NULL, 0, &control, sizeof control, 0};
    int link = socket(AF_UNIX, SOCK_DGRAM, 0);
    if (file >= 0) CHECK(sendmsg(link, &message, 0) == 0);
    else CHECK(bind(link, (void *)&address, sizeof address) == 0 && recvmsg(link, &message, 0) == 0);
    CHECK(close(link) == 0);
    return control.file;
}

/* Only the mapping holds the lock afterwards. */
static char *map(int lock) {
    int file = open("../mapped", O_RDWR | O_CREAT, 0666);
    CHECK(flock(file, lock | LOCK_NB) == 0 && (lock == LOCK_UN || ftruncate(file, BYTES) == 0));
    char *mapped = mmap(NULL, BYTES, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (lock == LOCK_UN && access("../socket", F_OK) == 0) pass(file);
    CHECK(mapped != MAP_FAILED && close(file) == 0);
    return mapped;
}

int main(int count, char **arguments) {
    if (count > 1) {
        char *mapped = *arguments[1] == 's' ? map(LOCK_UN)
                                            : mmap(NULL, BYTES, PROT_WRITE, MAP_SHARED, pass(-1), 0);
        while (access("../go", F_OK) != 0) usleep(1000);
        mapped[OFFSET] = 7;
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

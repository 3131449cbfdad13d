/* The first process does not lead a session, as under a shell or Slurm, so it may start a process
 * group. The id of its session stays the same, also for a zombie and for an orphan. */
#include "resource.h"
#include <sys/wait.h>

static pid_t session, zombie, orphan;

static pid_t session_in_proc(pid_t pid) {
    char path[64];
    pid_t found;
    sprintf(path, "/proc/%d/stat", pid);
    FILE *file = fopen(path, "r");
    CHECK(file && fscanf(file, "%*d %*s %*c %*d %*d %d", &found) == 1 && fclose(file) == 0);
    return found;
}

static void create_orphan(void) {
    int ends[2];
    CHECK(pipe(ends) == 0);
    pid_t parent = fork();
    if (parent == 0) {
        if ((orphan = fork()) == 0) close(1), close(2), sleep(60), _exit(0);
        _exit(write(ends[1], &orphan, sizeof orphan) < 0);
    }
    CHECK(read(ends[0], &orphan, sizeof orphan) == sizeof orphan && waitpid(parent, NULL, 0) > 0);
}

static void create(void) {
    CHECK((session = getsid(0)) != getpid() && setpgid(0, 0) == 0);
    if ((zombie = fork()) == 0) _exit(0);
    CHECK(waitid(P_PID, zombie, &(siginfo_t){0}, WEXITED | WNOWAIT) == 0);
    create_orphan();
}

static void verify(void) {
    static int calls;
    CHECK(getsid(0) == session && getpgrp() == getpid() && setpgid(0, 0) == 0);
    for (pid_t *pid = (pid_t[]){getpid(), zombie, orphan, 0}; *pid; pid++)
        CHECK(getsid(*pid) == session && session_in_proc(*pid) == session);
    if (++calls == 2) CHECK(kill(orphan, SIGKILL) == 0);
}

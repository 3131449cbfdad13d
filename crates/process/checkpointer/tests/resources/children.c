/* Zombies, stopped children, a child with another executable, and kills within the job. */
#include "resource.h"
#include <sys/wait.h>

static pid_t exited, killed, stopped[2], cat;
static int to_cat[2], from_cat[2];
static sigset_t sigchld;

static siginfo_t status_of(pid_t pid, int flags) {
    siginfo_t info = {0};
    CHECK(waitid(P_PID, pid, &info, flags) == 0);
    return info;
}

static void create(void) {
    sigaddset(&sigchld, SIGCHLD);
    sigprocmask(SIG_BLOCK, &sigchld, NULL);
    if ((exited = fork()) == 0) _exit(7);
    if ((killed = fork()) == 0) pause();
    kill(killed, SIGKILL);
    for (int i = 0; i < 2; i++) {
        if ((stopped[i] = fork()) == 0) start_thread((void *)pause, NULL), _exit(raise(SIGSTOP));
        status_of(stopped[i], WSTOPPED | (i ? WNOWAIT : 0));
    }
    CHECK(pipe2(to_cat, O_CLOEXEC) == 0 && pipe2(from_cat, O_CLOEXEC) == 0);
    if ((cat = vfork()) == 0) dup2(to_cat[0], 0), dup2(from_cat[1], 1), execlp("cat", "cat", NULL);
    status_of(exited, WEXITED | WNOWAIT), status_of(killed, WEXITED | WNOWAIT);
    checkpoint();
    sigwaitinfo(&sigchld, NULL);
}

static void verify(void) {
    static int round;
    CHECK(!has_companion() || sigtimedwait(&sigchld, NULL, &(struct timespec){0}) == -1);
    CHECK(status_of(exited, WEXITED | WNOWAIT).si_status == 7);
    CHECK(status_of(killed, WEXITED | WNOWAIT).si_code == CLD_KILLED);
    char byte, path[64], target[256] = "";
    CHECK(write(to_cat[1], "x", 1) == 1 && read(from_cat[0], &byte, 1) == 1 && byte == 'x');
    sprintf(path, "/proc/%d/exe", cat);
    CHECK(readlink(path, target, 255) > 0 && !strstr(target, "program"));
    for (int i = 0; i < 2; i++) {
        int code = status_of(stopped[i], WEXITED | WSTOPPED | WNOHANG | WNOWAIT).si_code;
        CHECK(code == (i ? CLD_STOPPED : 0));
        if (round) CHECK(!kill(stopped[i], SIGCONT) && !status_of(stopped[i], WEXITED).si_status);
    }
    round++;
}

/* A stopped process group gets SIGHUP and SIGCONT when its parent exits, also after a restore. */
#include "resource.h"
#include <poll.h>
#include <sys/wait.h>

/* Each parent exits when it reads a request. Its stopped child replies when it gets SIGHUP. */
static int requests[2], replies[2];

static void reply(int signal) { _exit(write(replies[1], &(char){signal}, 1) != 1); }

static char await_reply(void) {
    char value;
    CHECK(poll(&(struct pollfd){*replies, POLLIN}, 1, 30000) == 1 && read(*replies, &value, 1));
    return value;
}

static int is_shown_as_stopped(pid_t pid) {
    char path[64], state;
    sprintf(path, "/proc/%d/stat", pid);
    FILE *file = fopen(path, "r");
    return file && fscanf(file, "%*d %*s %c", &state) == 1 && (state == 'T' || state == 't');
}

static void start_parent(void) {
    if (fork() != 0) return CHECK(await_reply() == 0);
    pid_t child = fork();
    if (child == 0) signal(SIGHUP, reply), setpgid(0, 0), raise(SIGSTOP), reply(SIGCONT);
    CHECK(waitpid(child, NULL, WUNTRACED) == child && write(replies[1], "", 1) == 1);
    _exit(read(*requests, &(char){0}, 1) != 1 || !is_shown_as_stopped(child));
}

static void verify(void) {
    int status;
    CHECK(write(requests[1], "", 1) == 1 && wait(&status) > 0 && status == 0);
    CHECK(await_reply() == SIGHUP);
}

static void create(void) {
    CHECK(pipe(requests) == 0 && pipe(replies) == 0);
    for (int i = 0; i < 3; i++) start_parent();
    verify();
}

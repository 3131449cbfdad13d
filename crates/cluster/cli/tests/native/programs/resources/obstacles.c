/* Has the state that the argument names at the first hold point, but not at the second. */
#include "../steps.h"
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <mqueue.h>
#include <pthread.h>
#include <sched.h>
#include <signal.h>
#include <sys/prctl.h>
#include <sys/sem.h>
#include <sys/syscall.h>

static const char *name;
static pthread_t holder;
static timer_t timer;

static int is(const char *kind) { return strstr(name, kind) != NULL; }

static void *wait_for_test(void *unused) { return hold("..", 1), NULL; }

/* Creates the state of a thread, and exits after another thread has inherited it. */
static void *create(void *unused) {
    /* The filter kills the program for a call that a checkpoint injects. */
    struct sock_filter filter[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, 0), BPF_JUMP(BPF_JMP | BPF_JEQ, SYS_tkill, 0, 1),
        BPF_STMT(BPF_RET, SECCOMP_RET_KILL_PROCESS), BPF_STMT(BPF_RET, SECCOMP_RET_ALLOW)};
    struct sock_fprog program = {4, filter};
    struct sigevent event = {.sigev_notify = SIGEV_THREAD_ID, .sigev_signo = SIGURG};
    event._sigev_un._tid = gettid();
    if (is("seccomp")) CHECK(prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &program) == 0);
    if (is("table")) CHECK(unshare(CLONE_FILES) == 0);
    if (is("directory")) CHECK(unshare(CLONE_FS) == 0);
    if (is("timer")) CHECK(timer_create(CLOCK_MONOTONIC, &event, &timer) == 0);
    CHECK(pthread_create(&holder, NULL, wait_for_test, NULL) == 0);
    return NULL;
}

int main(int argc, char **argv) {
    name = argv[1];
    char queue[32];
    sprintf(queue, "/plurix-test-%d", getpid());
    int semaphore = is("System V") ? semget(IPC_PRIVATE, 1, 0600) : -1;
    if (is("POSIX")) CHECK(mq_open(queue, O_CREAT, 0600, NULL) >= 0 && mq_unlink(queue) == 0);
    if (is("lease")) CHECK(fcntl(open("file", O_CREAT, 0600), F_SETLEASE, F_RDLCK) == 0);
    while (is("files") && dup(0) >= 0) {}
    pthread_t creator;
    CHECK(pthread_create(&creator, NULL, create, NULL) == 0);
    CHECK(pthread_join(creator, NULL) == 0 && pthread_join(holder, NULL) == 0);
    semctl(semaphore, 0, IPC_RMID);
    if (is("timer")) timer_delete(timer);
    closefrom(3);
    hold("..", 2);
}

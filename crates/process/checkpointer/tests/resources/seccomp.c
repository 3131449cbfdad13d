/* The companion's filter is installed again, and the program's own filter is refused. */
#include "resource.h"
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <sys/ioctl.h>

static pthread_t heir;

static void *inherit(void *creator) {
    pthread_join((pthread_t)creator, NULL);
    expect_refusal("seccomp filter");
    return NULL;
}

/* The filter kills the program for a call that a checkpoint injects. */
static void *install(void *barrier) {
    struct sock_filter filter[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, 0), BPF_JUMP(BPF_JMP | BPF_JEQ, SYS_tkill, 0, 1),
        BPF_STMT(BPF_RET, SECCOMP_RET_KILL_PROCESS), BPF_STMT(BPF_RET, SECCOMP_RET_ALLOW)};
    CHECK(prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0);
    CHECK(prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &(struct sock_fprog){4, filter}) == 0);
    heir = start_thread(inherit, (void *)pthread_self());
    pthread_barrier_wait(barrier);
    return NULL;
}

static void create(void) {
    pthread_barrier_t barrier;
    pthread_barrier_init(&barrier, NULL, 2);
    start_thread(install, &barrier);
    pthread_barrier_wait(&barrier);
    pthread_join(heir, NULL);
}

static void verify(void) {
    enum { CLONE_FILE = _IOW(0x94, 9, int) };
    CHECK(tee(-1, -1, 1, 0) == -1 && errno == (has_companion() ? ENOSYS : EBADF));
    CHECK(ioctl(-1, CLONE_FILE, 0) == -1 && errno == (has_companion() ? EOPNOTSUPP : EBADF));
    CHECK(ioctl(-1, FIONREAD, 0) == -1 && errno == EBADF);
}

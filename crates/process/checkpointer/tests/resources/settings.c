/* Settings of the process, and settings that differ between its threads. */
#include "resource.h"
#include <linux/membarrier.h>
#include <linux/mempolicy.h>
#include <sys/personality.h>

static pthread_barrier_t barrier;
static __thread char before[200];

static char *describe(char *text) {
    int subreaper, signal, policy = 0;
    prctl(PR_GET_CHILD_SUBREAPER, &subreaper);
    prctl(PR_GET_PDEATHSIG, &signal);
    syscall(SYS_get_mempolicy, &policy, NULL, 0, NULL, 0);
    sprintf(text, "%d %d %d %d %d %d %d %d %ld", subreaper, signal, policy,
            prctl(PR_GET_THP_DISABLE, 0, 0, 0, 0), prctl(PR_GET_TIMERSLACK),
            prctl(PR_MCE_KILL_GET, 0, 0, 0, 0), personality(0xffffffff), sched_getscheduler(0),
            syscall(SYS_ioprio_get, 1, 0));
    return text;
}

static void verify(void) {
    char now[200];
    pthread_barrier_wait(&barrier);
    CHECK(strcmp(describe(now), before) == 0);
    CHECK(syscall(SYS_membarrier, MEMBARRIER_CMD_PRIVATE_EXPEDITED, 0, 0) == 0);
    pthread_barrier_wait(&barrier);
}

static void *run(void *unused) {
    unsigned long node = 1;
    syscall(SYS_set_mempolicy, MPOL_INTERLEAVE, &node, 64);
    CHECK(sched_setscheduler(0, SCHED_BATCH, &(struct sched_param){0}) == 0);
    CHECK(prctl(PR_SET_TIMERSLACK, 12345) == 0 && syscall(SYS_ioprio_set, 1, 0, 2 << 13 | 6) == 0);
    CHECK(prctl(PR_MCE_KILL, PR_MCE_KILL_SET, PR_MCE_KILL_EARLY, 0, 0) == 0);
    describe(before);
    pthread_barrier_wait(&barrier);
    for (;;) verify();
}

static void create(void) {
    CHECK(prctl(PR_SET_CHILD_SUBREAPER, 1) == 0 && prctl(PR_SET_THP_DISABLE, 1, 0, 0, 0) == 0);
    CHECK(prctl(PR_SET_PDEATHSIG, SIGWINCH) == 0 && setuid(getuid()) == 0);
    CHECK(syscall(SYS_membarrier, MEMBARRIER_CMD_REGISTER_PRIVATE_EXPEDITED, 0, 0) == 0);
    personality(UNAME26);
    describe(before);
    pthread_barrier_init(&barrier, NULL, 2);
    CHECK(pthread_create(&(pthread_t){0}, NULL, run, NULL) == 0);
    pthread_barrier_wait(&barrier);
}

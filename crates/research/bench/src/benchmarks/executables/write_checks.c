/* A minimal prototype of the fast path for writes, to be loaded with LD_PRELOAD.
 *
 * Its run time is a lower bound for deciding about each write without tracking descriptors. That
 * takes a seccomp filter, so that no write bypasses the decision, and two system calls, because no
 * single call returns both the file of a descriptor and its offset. The prototype ignores their
 * results, records nothing, and takes no checkpoints.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <stdlib.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

__attribute__((constructor)) static void install_filter(void) {
    struct sock_filter allow = BPF_STMT(BPF_RET, SECCOMP_RET_ALLOW);
    struct sock_fprog program = {.len = 1, .filter = &allow};
    if (prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) != 0) abort();
    if (prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &program) != 0) abort();
}

ssize_t write(int descriptor, const void *bytes, size_t count) {
    struct statx status;
    unsigned fields = STATX_TYPE | STATX_INO | STATX_SIZE;
    syscall(SYS_statx, descriptor, "", AT_EMPTY_PATH | AT_STATX_DONT_SYNC, fields, &status);
    syscall(SYS_lseek, descriptor, 0L, SEEK_CUR);
    return syscall(SYS_write, descriptor, bytes, count);
}

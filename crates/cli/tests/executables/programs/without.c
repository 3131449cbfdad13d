/* Usage: without FEATURE,... COMMAND...
 *
 * Runs a command as on a kernel, or in a container, that lacks some features. */
#include "steps.h"

#include <linux/filter.h>
#include <linux/seccomp.h>
#include <linux/userfaultfd.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/syscall.h>

/* A call fails with `error` if the bits `mask` of one of its arguments equal `value`. */
static const struct feature {
    const char *name;
    unsigned call, error, argument, mask, value;
} features[] = {
    {"userfaultfd", SYS_userfaultfd, EPERM},
    {"ptrace", SYS_ptrace, EPERM},
    {"fallocate", SYS_fallocate, EOPNOTSUPP},
    {"sched_setattr", SYS_sched_setattr, ENOSYS},
    {"UFFDIO_REGISTER", SYS_ioctl, EINVAL, 1, ~0u, UFFDIO_REGISTER},
    {"UFFDIO_COPY", SYS_ioctl, EINVAL, 1, ~0u, UFFDIO_COPY},
    {"UFFDIO_ZEROPAGE", SYS_ioctl, EINVAL, 1, ~0u, UFFDIO_ZEROPAGE},
    {"UFFDIO_WRITEPROTECT", SYS_ioctl, EINVAL, 1, ~0u, 0xc018aa06},
    {"UFFDIO_CONTINUE", SYS_ioctl, EINVAL, 1, ~0u, 0xc020aa07},
    {"PAGEMAP_SCAN", SYS_ioctl, ENOTTY, 1, ~0u, 0xc0606610},
    {"MADV_HUGEPAGE", SYS_madvise, EINVAL, 2, ~1u, 14}, /* Includes MADV_NOHUGEPAGE. */
    {"MADV_POPULATE_WRITE", SYS_madvise, EINVAL, 2, ~0u, 23},
    {"MADV_REMOVE", SYS_madvise, EINVAL, 2, ~0u, 9},
    {"MFD_NOEXEC_SEAL", SYS_memfd_create, EINVAL, 1, 8, 8},
    {"MFD_EXEC", SYS_memfd_create, EINVAL, 1, 16, 16},
    {"O_DIRECT", SYS_openat, EINVAL, 2, O_DIRECT, O_DIRECT},
    {"SEEK_DATA", SYS_lseek, EINVAL, 2, ~0u, SEEK_DATA},
    {"PR_SET_MM", SYS_prctl, EINVAL, 0, ~0u, PR_SET_MM},
    {NULL},
};

int main(int count, char **arguments) {
    CHECK(count > 2 && prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0);
    for (char *name; (name = strsep(&arguments[1], ","));) {
        const struct feature *it = features;
        while (strcmp(it->name, name) != 0) CHECK((++it)->name);
        struct sock_filter filter[] = {
            BPF_STMT(BPF_LD | BPF_W | BPF_ABS, 0),
            BPF_JUMP(BPF_JMP | BPF_JEQ, it->call, 0, 4),
            BPF_STMT(BPF_LD | BPF_W | BPF_ABS, 16 + 8 * it->argument),
            BPF_STMT(BPF_ALU | BPF_AND, it->mask),
            BPF_JUMP(BPF_JMP | BPF_JEQ, it->value, 0, 1),
            BPF_STMT(BPF_RET, SECCOMP_RET_ERRNO | it->error),
            BPF_STMT(BPF_RET, SECCOMP_RET_ALLOW),
        };
        CHECK(prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &(struct sock_fprog){7, filter}) == 0);
    }
    CHECK(execvp(arguments[2], arguments + 2) == 0);
}

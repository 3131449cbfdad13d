/* Runs a command as a restricted host would: `restrict PROFILE COMMAND...`.
 *
 *   rhel8      lacks the system calls that RHEL 8.9 lacks. Namespaces remain available.
 *   docker     denies what Docker 20.10's default seccomp profile denies, including namespaces.
 *   container  is `docker` with process ids and clocks of its own. Both differ with the number in
 *              PLURIX_TEST_GENERATION, and the ids of successive generations overlap.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <sched.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/personality.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

enum { GET_SYSCALL_INFO = 0x420e, GET_RSEQ = 0x420f, NEW_TIME = 0x80, EXIT_SKIPPED = 77 };

#define LOAD(field) BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, field))
#define UNLESS(value, skipped) BPF_JUMP(BPF_JMP | BPF_JEQ, value, 0, skipped)
#define FAIL(error) BPF_STMT(BPF_RET, SECCOMP_RET_ERRNO | error)
#define DENY(call, error) LOAD(nr), UNLESS(SYS_##call, 1), FAIL(error)
#define DENY_WITH(call, value, error) \
    LOAD(nr), UNLESS(SYS_##call, 3), LOAD(args[0]), UNLESS(value, 1), FAIL(error)
#define ALLOW BPF_STMT(BPF_RET, SECCOMP_RET_ALLOW)

static struct sock_filter RHEL8[] = {
    DENY(pidfd_open, ENOSYS), DENY(pidfd_getfd, ENOSYS), DENY(clone3, ENOSYS),
    DENY(close_range, ENOSYS), DENY(openat2, ENOSYS), DENY(faccessat2, ENOSYS),
    DENY(userfaultfd, EINVAL), DENY_WITH(ptrace, GET_SYSCALL_INFO, EIO),
    DENY_WITH(ptrace, GET_RSEQ, EIO), ALLOW,
};
static struct sock_filter DOCKER[] = {
    DENY(unshare, EPERM), DENY(setns, EPERM), DENY(mount, EPERM), DENY(clone3, ENOSYS),
    DENY(kcmp, EPERM), DENY(pidfd_getfd, EPERM), DENY(userfaultfd, EPERM),
    DENY(process_vm_readv, EPERM), DENY(process_vm_writev, EPERM), DENY(name_to_handle_at, EPERM),
    DENY_WITH(personality, ADDR_NO_RANDOMIZE, EPERM),
    /* The real profile is an allow list, which also rejects the number of a skipped call. */
    LOAD(nr), UNLESS(-1, 1), FAIL(ENOSYS), ALLOW,
};

static void require(int condition, const char *action) {
    if (!condition) perror(action), exit(EXIT_SKIPPED);
}

static void set(const char *path, const char *format, int one, int other) {
    int file = open(path, O_WRONLY);
    require(dprintf(file, format, one, other) > 0 && close(file) == 0, path);
}

/* Returns only in a child, whose exit code the parent takes over. */
static void continue_in_child(void) {
    int status;
    pid_t child = fork();
    if (child == 0) return;
    while (wait(&status) != child) continue;
    exit(WIFEXITED(status) ? WEXITSTATUS(status) : 128 + WTERMSIG(status));
}

static void enter_container(int generation) {
    int user = geteuid(), group = getegid(), seconds = generation % 2 * 100000;
    require(unshare(CLONE_NEWUSER | CLONE_NEWPID | CLONE_NEWNS | NEW_TIME) == 0, "unshare");
    set("/proc/self/setgroups", "deny", 0, 0);
    set("/proc/self/uid_map", "%d %d 1", user, user);
    set("/proc/self/gid_map", "%d %d 1", group, group);
    set("/proc/self/timens_offsets", "monotonic %d 700000000\nboottime %d 0\n", seconds, seconds);
    continue_in_child();
    require(mount("proc", "/proc", "proc", MS_NOSUID | MS_NODEV | MS_NOEXEC, NULL) == 0, "mount");
    set("/proc/sys/kernel/ns_last_pid", "%d", 100 - 3 * generation, 0);
    continue_in_child();
}

int main(int count, char **arguments) {
    struct sock_fprog filter = {sizeof DOCKER / sizeof *DOCKER, DOCKER};
    if (strcmp(arguments[1], "rhel8") == 0)
        filter = (struct sock_fprog){sizeof RHEL8 / sizeof *RHEL8, RHEL8};
    if (strcmp(arguments[1], "container") == 0) enter_container(atoi(getenv("PLURIX_TEST_GENERATION")));
    require(!prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0), "prctl");
    require(!prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &filter), "seccomp");
    execvp(arguments[2], arguments + 2);
    perror(arguments[2]);
    return 127;
}

/* Replacements for C library functions that pass the program's memory to the kernel.
 *
 * A system call fails with EFAULT on a protected page instead of raising a page fault. The runtime
 * therefore faults in a limited number of pages before each call, and long transfers are split into
 * chunks. Paths and small results are copied through the stack.
 *
 * The functions are weak symbols and not linker wrappers, so a program can define its own functions
 * with the same names. */

#define _GNU_SOURCE
#include <errno.h>
#include <limits.h>
#include <stdio.h>
#include <string.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/statfs.h>
#include <sys/syscall.h>
#include <sys/times.h>
#include <sys/types.h>
#include <sys/uio.h>
#include <sys/utsname.h>
#include <unistd.h>

#define OURS __attribute__((weak))

/* Chunk size. At most 64 pages are faulted in per call, and an unaligned chunk spans one extra. */
enum { PART = 63 * 4096 };

ssize_t plurix_read(int file, void *to, size_t bytes);
ssize_t plurix_write(int file, const void *from, size_t bytes);
ssize_t plurix_pread(int file, void *to, size_t bytes, off_t at);
ssize_t plurix_pwrite(int file, const void *from, size_t bytes, off_t at);
int plurix_reopen(int descriptor);

/* Returns whether to retry a short read. For a regular file, the cause may be a page that was
 * protected during the call. */
static int has_more(int file) {
  struct stat found;
  return syscall(SYS_fstat, file, &found) == 0 && S_ISREG(found.st_mode);
}

/* The kernel stops at the first protected page. `more` decides whether to continue after that. */
#define IN_PARTS(call, more)                                                                                          \
  size_t done = 0;                                                                                                    \
  do {                                                                                                                \
    size_t part = bytes - done < PART ? bytes - done : PART;                                                          \
    ssize_t count = call;                                                                                             \
    if (count < 0 && errno == EBADF && plurix_reopen(file))                                                           \
      count = call;                                                                                                   \
    if (count < 0)                                                                                                    \
      return done ? (ssize_t)done : count;                                                                            \
    done += (size_t)count;                                                                                            \
    if (count == 0 || ((size_t)count < part && !(more)))                                                              \
      break;                                                                                                          \
  } while (done < bytes);                                                                                             \
  return (ssize_t)done

OURS ssize_t read(int file, void *to, size_t bytes) {
  IN_PARTS(plurix_read(file, (char *)to + done, part), has_more(file));
}
OURS ssize_t write(int file, const void *from, size_t bytes) {
  IN_PARTS(plurix_write(file, (const char *)from + done, part), 1);
}
OURS ssize_t pread(int file, void *to, size_t bytes, off_t at) {
  IN_PARTS(plurix_pread(file, (char *)to + done, part, at + (off_t)done), has_more(file));
}
OURS ssize_t pwrite(int file, const void *from, size_t bytes, off_t at) {
  IN_PARTS(plurix_pwrite(file, (const char *)from + done, part, at + (off_t)done), 1);
}

/* Transfers the buffers one at a time. */
#define IN_TURN(call)                                                                                                 \
  ssize_t done = 0;                                                                                                   \
  for (int at = 0; at < count; at++) {                                                                                \
    ssize_t part = call(file, buffers[at].iov_base, buffers[at].iov_len);                                             \
    if (part < 0)                                                                                                     \
      return done ? done : part;                                                                                      \
    done += part;                                                                                                     \
    if ((size_t)part < buffers[at].iov_len)                                                                           \
      break;                                                                                                          \
  }                                                                                                                   \
  return done

ssize_t __wrap_readv(int file, const struct iovec *buffers, int count) { IN_TURN(read); }
ssize_t __wrap_writev(int file, const struct iovec *buffers, int count) { IN_TURN(write); }

/* Copies a path to the stack. */
#define NAME(name, path)                                                                                              \
  char name[PATH_MAX];                                                                                                \
  size_t name##_length = strnlen(path, PATH_MAX);                                                                     \
  if (name##_length == PATH_MAX) {                                                                                    \
    errno = ENAMETOOLONG;                                                                                             \
    return -1;                                                                                                        \
  }                                                                                                                   \
  memcpy(name, path, name##_length + 1)
#define ON_PATH(call)                                                                                                 \
  NAME(name, path);                                                                                                   \
  return (int)syscall call

OURS int access(const char *path, int how) { ON_PATH((SYS_access, name, how)); }
OURS int unlink(const char *path) { ON_PATH((SYS_unlink, name)); }
OURS int mkdir(const char *path, mode_t mode) { ON_PATH((SYS_mkdir, name, mode)); }
OURS int rmdir(const char *path) { ON_PATH((SYS_rmdir, name)); }
OURS int chdir(const char *path) { ON_PATH((SYS_chdir, name)); }
OURS int truncate(const char *path, off_t length) { ON_PATH((SYS_truncate, name, length)); }
OURS int chmod(const char *path, mode_t mode) { ON_PATH((SYS_chmod, name, mode)); }
OURS int rename(const char *path, const char *to) {
  NAME(other, to);
  ON_PATH((SYS_rename, name, other));
}
OURS int remove(const char *path) {
  int gone = unlink(path);
  return gone != 0 && errno == EISDIR ? rmdir(path) : gone;
}

#define RESULT(kind, to, call)                                                                                        \
  kind result;                                                                                                        \
  long answer = syscall call;                                                                                         \
  if (answer >= 0)                                                                                                    \
    memcpy(to, &result, sizeof result);                                                                               \
  return answer

OURS int stat(const char *path, struct stat *to) {
  NAME(name, path);
  RESULT(struct stat, to, (SYS_stat, name, &result));
}
OURS int lstat(const char *path, struct stat *to) {
  NAME(name, path);
  RESULT(struct stat, to, (SYS_lstat, name, &result));
}
OURS int fstatat(int directory, const char *path, struct stat *to, int flags) {
  NAME(name, path);
  RESULT(struct stat, to, (SYS_newfstatat, directory, name, &result, flags));
}
OURS int statfs(const char *path, struct statfs *to) {
  NAME(name, path);
  RESULT(struct statfs, to, (SYS_statfs, name, &result));
}
OURS int fstatfs(int file, struct statfs *to) { RESULT(struct statfs, to, (SYS_fstatfs, file, &result)); }
OURS int fstat(int file, struct stat *to) { RESULT(struct stat, to, (SYS_fstat, file, &result)); }
OURS int uname(struct utsname *to) { RESULT(struct utsname, to, (SYS_uname, &result)); }
OURS int getrusage(__rusage_who_t who, struct rusage *to) { RESULT(struct rusage, to, (SYS_getrusage, who, &result)); }
OURS clock_t times(struct tms *to) {
  if (!to)
    return syscall(SYS_times, NULL);
  RESULT(struct tms, to, (SYS_times, &result));
}

/* Aliases for programs compiled with _FILE_OFFSET_BITS=64. The types are identical. */
#define ALSO_64(name) __asm__(".weak " #name "64\n.set " #name "64, " #name)

ALSO_64(pread);
ALSO_64(pwrite);
ALSO_64(stat);
ALSO_64(lstat);
ALSO_64(fstat);
ALSO_64(fstatat);
ALSO_64(statfs);
ALSO_64(fstatfs);
ALSO_64(truncate);

/* Adapts `files.c` and `process.c` to musl 1.2.3 and to old versions of glibc. */
#define _GNU_SOURCE
#include <signal.h>
#include <stdint.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#ifdef __GLIBC__
#if !__GLIBC_PREREQ(2, 30)
#define gettid() syscall(SYS_gettid)
#endif

#if !__GLIBC_PREREQ(2, 32)
/* The threads of a timer unblock all signals, so only a thread can keep a signal pending. */
#define kill(own_process, number) raise(number)
#endif

#else
#ifndef STATX_INO
#define STATX_INO 0x100
struct statx {
    uint64_t before[4], stx_ino, after[27];
};
#define statx(...) syscall(SYS_statx, __VA_ARGS__)
#endif

#define RENAME_EXCHANGE 2
#define renameat2(...) syscall(SYS_renameat2, __VA_ARGS__)

/* musl reserves the program break for its allocator. */
#define sbrk(increment) sbrk(0)
#endif

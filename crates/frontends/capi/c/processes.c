/* Taken from the library by programs that create processes of their own: these would not have the program's memory. */

#include <stdlib.h>

void plurix_refuse(const char *why);

__attribute__((used)) static const char refusal[] =
    "plurix-refuses=creates processes (fork), which would not have its memory; create its workers with CREATE of the "
    "macros or with plurix_create, and run other programs with system or posix_spawn";

int __wrap_fork(void) {
  plurix_refuse(refusal + sizeof "plurix-refuses");
  abort();
}

int __wrap_vfork(void) { return __wrap_fork(); }

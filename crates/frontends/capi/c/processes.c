/* Linked only into programs that call fork, which is unsupported: the child process would not share
 * the program's memory. */

#include <stdlib.h>

void plurix_refuse(const char *why);

__attribute__((used)) static const char refusal[] =
    "plurix-refuses=calls fork, which is not supported because the child would not share its "
    "memory; create workers with the CREATE macro or plurix_create, and run other programs with "
    "system or posix_spawn";

int __wrap_fork(void) {
  plurix_refuse(refusal + sizeof "plurix-refuses");
  abort();
}

int __wrap_vfork(void) { return __wrap_fork(); }

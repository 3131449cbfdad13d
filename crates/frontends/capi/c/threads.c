/* Linked only into programs that call pthread_create, which is unsupported: the threads would all
 * run in one process. */

#include <stdlib.h>

void plurix_refuse(const char *why);

__attribute__((used)) static const char refusal[] =
    "plurix-refuses=calls pthread_create, which is not supported; create workers with the CREATE "
    "macro or plurix_create";

int __wrap_pthread_create(void *thread, const void *attributes, void *(*function)(void *), void *argument) {
  (void)thread, (void)attributes, (void)function, (void)argument;
  plurix_refuse(refusal + sizeof "plurix-refuses");
  abort();
}

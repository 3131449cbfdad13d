/* Taken from the library by programs that create threads of their own: these would be in one process alone. */

#include <stdlib.h>

void plurix_refuse(const char *why);

__attribute__((used)) static const char refusal[] =
    "plurix-refuses=creates threads (pthread_create), which other machines would not have; create its workers with "
    "CREATE of the macros or with plurix_create";

int __wrap_pthread_create(void *thread, const void *attributes, void *(*function)(void *), void *argument) {
  (void)thread, (void)attributes, (void)function, (void)argument;
  plurix_refuse(refusal + sizeof "plurix-refuses");
  abort();
}

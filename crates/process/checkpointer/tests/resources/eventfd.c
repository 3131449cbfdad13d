/* The count and the mode of an eventfd. */
#include "resource.h"
#include <sys/eventfd.h>

static int counter, semaphore;

static void create(void) {
    counter = eventfd(42, EFD_NONBLOCK);
    semaphore = eventfd(2, EFD_NONBLOCK | EFD_SEMAPHORE);
}

static void verify(void) {
    eventfd_t count;
    CHECK(eventfd_read(counter, &count) == 0 && count == 42);
    CHECK(eventfd_read(counter, &count) == -1 && eventfd_write(counter, 42) == 0);
    CHECK(eventfd_read(semaphore, &count) == 0 && count == 1);
}

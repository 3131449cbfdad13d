/* Two threads take turns by spinning, until the code of the loop changes or a minute has passed. */
#include "steps.h"

#include <pthread.h>

static volatile long turn;
static volatile int is_done;

static __attribute__((noinline)) void wait_for(long value) {
    while (turn != value) {}
}

static void *answer(void *unused) {
    for (long i = 1; wait_for(i), !is_done; i += 2) turn++;
    return unused;
}

int main(void) {
    char code[32];
    memcpy(code, wait_for, sizeof code);
    pthread_t other;
    CHECK(pthread_create(&other, NULL, answer, NULL) == 0);
    long i = 0, end = time(NULL) + 60;
    for (; !memcmp(code, wait_for, sizeof code) && time(NULL) < end; i += 2) turn++, wait_for(i + 2);
    puts(time(NULL) < end ? "changed" : "unchanged");
    for (long last = i + 2000; i < last; i += 2) turn++, wait_for(i + 2);
    is_done = 1, turn++;
    pthread_join(other, NULL);
}

/* Several threads create and join threads, while others poll the page that an exit writes. */
#include "steps.h"

#include <pthread.h>
#include <stdatomic.h>

#define PARENTS 4
#define CHILDREN 150

static atomic_int joined;

static void *child(void *argument) { return argument; }

static void *parent(void *unused) {
    for (int i = 0; i < CHILDREN; i++, joined++) {
        pthread_t thread;
        CHECK(pthread_create(&thread, NULL, child, NULL) == 0);
        while (pthread_tryjoin_np(thread, NULL) != 0) usleep(100);
    }
    return unused;
}

int main(void) {
    pthread_t threads[PARENTS];
    for (int i = 0; i < PARENTS; i++) CHECK(pthread_create(&threads[i], NULL, parent, NULL) == 0);
    for (int i = 0; i < PARENTS; i++) CHECK(pthread_join(threads[i], NULL) == 0);
    printf("%d joined\n", joined);
    return 0;
}

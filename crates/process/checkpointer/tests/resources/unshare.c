/* A thread with its own descriptor table or working directory is refused while it exists. */
#include "resource.h"

static void *run(void *flag) {
    CHECK(unshare((long)flag) == 0);
    expect_refusal((long)flag == CLONE_FS ? "working directory" : "descriptor table");
    return NULL;
}

static void create(void) {
    verify();
}

static void verify(void) {
    pthread_join(start_thread(run, (void *)CLONE_FILES), NULL);
    pthread_join(start_thread(run, (void *)CLONE_FS), NULL);
}

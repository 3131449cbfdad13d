/* A child process is refused until its parent has waited for it. */
#include "resource.h"
#include <sys/wait.h>

static void create(void) {
    verify();
}

static void verify(void) {
    if (fork() == 0) _exit(0);
    CHECK(waitid(P_ALL, 0, &(siginfo_t){0}, WEXITED | WNOWAIT) == 0);
    expect_refusal("child process");
    CHECK(wait(NULL) > 0);
}

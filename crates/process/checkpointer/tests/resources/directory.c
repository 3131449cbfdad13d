/* A deleted working directory, and the file mode creation mask. */
#include "resource.h"

static void create(void) {
    CHECK(mkdir("gone", 0700) == 0 && chdir("gone") == 0 && rmdir("../gone") == 0);
    umask(027);
}

static void verify(void) {
    CHECK(getcwd(NULL, 0) == NULL && creat("file", 0600) == -1 && umask(027) == 027);
}

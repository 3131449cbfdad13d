/* A deleted directory that is open and current, and O_PATH descriptors of symbolic links. */
#include "resource.h"

static int directory, links[2];

static void create(void) {
    for (int i = 0; i < 2; i++) {
        unlink("link");
        CHECK(symlink("target", "link") == 0);
        links[i] = open("link", O_PATH | O_NOFOLLOW);
    }
    CHECK(mkdir("gone", 0750) == 0 && fchdir(directory = open("gone", O_RDONLY)) == 0);
    CHECK(rmdir("../gone") == 0);
}

static void verify(void) {
    struct stat one, other;
    CHECK(fstat(directory, &one) == 0 && one.st_mode == (S_IFDIR | 0750));
    CHECK(stat(".", &other) == 0 && one.st_ino == other.st_ino && creat("file", 0600) == -1);
    for (int i = 0; i < 2; i++) CHECK(readlinkat(links[i], "", (char[9]){0}, 9) == 6);
}

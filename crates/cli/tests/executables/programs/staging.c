/* Renames and links files into $TMPDIR, and remembers an absolute path and an inode number. */
#include "steps.h"

#include <sys/stat.h>

int main(void) {
    char path[4096];
    struct stat first, now;
    CHECK(system("mkdir -p kept tree/sub; echo a >tree/sub/file; ln -s sub tree/link;"
                 "echo a | tee early late >single; ln early $TMPDIR") == 0);
    CHECK(realpath("kept", path) && stat(path, &first) == 0);
    for (int step = 0; step < STEPS; step++) {
        begin_step(step);
        if (step != 139) continue;
        CHECK(system("set -e; echo b | tee -a single >>tree/link/file; mv single input;"
                     "ln late $TMPDIR; mv input tree $TMPDIR; cd $TMPDIR;"
                     "echo c | tee -a input early late >>tree/link/file; gzip input; >139") == 0);
    }
    CHECK(stat(path, &now) == 0 && now.st_ino == first.st_ino);
    CHECK(system("test $(zcat -f early late $TMPDIR/input.gz $TMPDIR/tree/link/file | tr -d '\n') "
                 "= acacabcabc") == 0);
    return 0;
}

/* Deletes one file before it forbids itself all deletions, and tries another one afterwards. */
#include "steps.h"

#include <linux/landlock.h>
#include <sys/prctl.h>
#include <sys/syscall.h>

int main(void) {
    struct landlock_ruleset_attr rules = {LANDLOCK_ACCESS_FS_REMOVE_FILE};
    CHECK(unlink("a") == 0 && prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0);
    long set = syscall(SYS_landlock_create_ruleset, &rules, sizeof rules, 0);
    printf("restricted: %ld\n", syscall(SYS_landlock_restrict_self, set, 0));
    printf("deleted: %d\n", unlink("b"));
}

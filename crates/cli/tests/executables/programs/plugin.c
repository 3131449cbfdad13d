/* Loads the library `plugin.so`, which is this file compiled with -DVALUE=N. Prints its value after
 * the second hold point, and whether the library is then mapped from the file or from a copy. */
#ifdef VALUE
int value(void) { return VALUE; }
#else
#include "steps.h"

#include <dlfcn.h>

static int maps_copy(void) {
    FILE *maps = fopen("/proc/self/maps", "r");
    int is_copy = 0;
    for (char line[4096]; fgets(line, sizeof line, maps);)
        is_copy |= strstr(line, "/memfd:plugin.so") != NULL;
    fclose(maps);
    return is_copy;
}

int main(void) {
    void *library = dlopen("../native/plugin.so", RTLD_NOW);
    CHECK(library);
    int (*value)(void) = dlsym(library, "value");
    for (int step = 0; step < STEPS; step++) begin_step(step);
    printf("%d from %s\n", value(), maps_copy() ? "a copy" : "the file");
    return 0;
}
#endif

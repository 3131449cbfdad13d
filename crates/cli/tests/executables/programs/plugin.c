/* Loads the library `plugin.so`, which is this file compiled with -DVALUE=N. Prints its value after
 * the second hold point, and whether the library is then mapped from the file or from a copy.
 *
 * With an argument, it first maps the file as code, and waits at hold point 3. */
#ifdef VALUE
int value(void) { return VALUE; }
#else
#include "steps.h"

#include <dlfcn.h>
#include <sys/mman.h>

static int maps_copy(void) {
    FILE *maps = fopen("/proc/self/maps", "r");
    int is_copy = 0;
    for (char line[4096]; fgets(line, sizeof line, maps);)
        is_copy |= strstr(line, "/memfd:plugin.so") != NULL;
    fclose(maps);
    return is_copy;
}

static const char PATH[] = "../native/plugin.so";

int main(int count, char **arguments) {
    if (count > 1) {
        /* Unlike a loaded library, a plain mapping survives the overwriting of its file. */
        int file = open(PATH, O_RDONLY);
        size_t size = lseek(file, 0, SEEK_END);
        CHECK(mmap(NULL, size, PROT_READ | PROT_EXEC, MAP_PRIVATE, file, 0) != MAP_FAILED);
        close(file);
        hold(getenv("STEPS_CONTROL"), 3);
    }
    void *library = dlopen(PATH, RTLD_NOW);
    CHECK(library);
    int (*value)(void) = dlsym(library, "value");
    for (int step = 0; step < STEPS; step++) begin_step(step);
    printf("%d from %s\n", value(), maps_copy() ? "a copy" : "the file");
    return 0;
}
#endif

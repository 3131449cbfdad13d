/* Loads the libraries that its arguments name, as an interpreter does, and calls their `main`. */
#include "steps.h"
#include <dlfcn.h>

int main(int count, char **arguments) {
    for (int index = 1; index < count; index++) {
        void *library = dlopen(arguments[index], RTLD_NOW | RTLD_LOCAL);
        CHECK(library);
        int (*run)(void) = dlsym(library, "main");
        CHECK(run);
        run();
    }
}

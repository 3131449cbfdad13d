/* After `remap_file_pages`, the mappings no longer show all pages of their shared memory. */
#include "resource.h"
#include <sys/wait.h>

static void create(void) {
    if (fork() == 0) {
        char *memory = map(2, RW, MAP_SHARED, -1, 0);
        memory[0] = 'a', memory[PAGE] = 'b';
        CHECK(remap_file_pages(memory, PAGE, 0, 1, 0) == 0 && memory[0] == 'b');
        expect_refusal("remap_file_pages");
        _exit(0);
    }
    int status;
    CHECK(wait(&status) > 0 && status == 0);
}

static void verify(void) {}

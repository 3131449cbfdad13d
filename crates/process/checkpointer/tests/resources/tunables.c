/* Settings in /proc. */
#include "resource.h"

static const char *files[][3] = {{"/proc/self/oom_score_adj", "1000", "1000\n"},
                                 {"/proc/self/coredump_filter", "0x15", "00000015\n"}};

static void create(void) {
    for (int i = 0; i < 2; i++) {
        int file = open(files[i][0], O_WRONLY);
        checkpoint();
        CHECK(write(file, files[i][1], 4) == 4 && close(file) == 0);
    }
}

static void verify(void) {
    for (int i = 0; i < 2; i++) {
        char text[16] = "";
        int file = open(files[i][0], O_RDONLY);
        CHECK(read(file, text, 15) > 0 && close(file) == 0 && strcmp(text, files[i][2]) == 0);
    }
}

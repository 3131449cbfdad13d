/* Copies its input, or the named file, to its output after the last step. A second argument is a
 * command to run afterwards. */
#include "steps.h"

int main(int argc, char **argv) {
    for (int step = 0; step < STEPS; step++) begin_step(step);
    CHECK(argc < 2 || freopen(argv[1], "r", stdin));
    for (int byte; (byte = getchar()) != EOF;) putchar(byte);
    return argc > 2 && system(argv[2]);
}

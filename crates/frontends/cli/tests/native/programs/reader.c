/* Copies its input to its output after the last step. */
#include "steps.h"

int main(void) {
    for (int step = 0; step < STEPS; step++) begin_step(step);
    for (int byte; (byte = getchar()) != EOF;) putchar(byte);
    return 0;
}

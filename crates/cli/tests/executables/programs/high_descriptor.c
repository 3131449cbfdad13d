/* Needs a limit of more than 250 open files. */
#include "steps.h"

int main(void) {
    CHECK(dup2(0, 250) == 250);
    for (int step = 0; step < STEPS; step++) begin_step(step);
    CHECK(close(250) == 0);
}

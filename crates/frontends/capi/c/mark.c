/* What stations look for in a program before they run it, and memory that is needed before there is a station.
 * Both are among the program's variables, as this file is not excluded in plurix.ld. */

#include <stddef.h>

/* The number is INTERFACE in crates/frontends/jobs/src/executable.rs. */
__attribute__((used)) char plurix_mark[] = "plurix-interface=22";

/* What constructors allocate. */
__attribute__((aligned(64))) char plurix_early_memory[1 << 20];
size_t plurix_early_used;

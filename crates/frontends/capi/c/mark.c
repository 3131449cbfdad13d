/* The interface marker that stations check before they run an executable, and memory for
 * allocations made before the process joins the cluster. Both are part of the program's shared
 * variables, because plurix.ld does not exclude this file. */

#include <stddef.h>

/* The version must equal INTERFACE in crates/frontends/jobs/src/executable.rs. */
__attribute__((used)) char plurix_mark[] = "plurix-interface=24";

/* Serves the allocations of static constructors. */
__attribute__((aligned(64))) char plurix_early_memory[1 << 20];
size_t plurix_early_used;

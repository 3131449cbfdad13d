//! Plurix for C. A program that was written for threads runs as several processes, each a worker of a team, on one
//! memory that outlives them all: its variables, what it allocates and what it shares are pages of the heap, at the same
//! addresses in each process. Nothing of it is copied when a worker begins, and nothing has to be saved but a stack.
//!
//! ```text
//!   plurix station ──starts──► __wrap_main ──► joins, maps the program's memory ──► a worker's phases
//!                                                                                     │      ▲
//!                            the program: main, or what CREATE was given ◄── switch ──┘      │
//!                                  └── barrier, end, WAIT_FOR_END ── switch ─────────────────┘
//!                                  └── lock, malloc, printf: at once, on the program's own stack
//! ```
//!
//! | part | does |
//! |---|---|
//! | `startup` | what happens before `main`: join, find the memory, form the team |
//! | `worker` | a worker from its beginning to its end, and in which [rounds](plurix_programs::rounds) all of them meet |
//! | `context`, `stack` | two stacks, and how a worker goes from one to the other |
//! | `checkpoint` | what is saved at a recovery line beside the pages, and brought back |
//! | `malloc` | `malloc` and its relatives, and memory that is shared by its nature |
//! | `stdio` | what is printed, in order, and never twice |
//! | `exit`, `crash` | how a program ends, by itself or by a mistake |
//! | `parmacs`, `locks`, `api` | what programs call |
//! | `client`, `handles` | what any program calls that joins a cluster |
//!
//! # Why it is sound
//!
//! C programs make no promises, so that what they do to their own memory cannot be checked. What is promised here is
//! that the library's memory is apart from theirs: it lies elsewhere, and the linker keeps its variables out of those
//! that are shared (`plurix.ld`). One thread of each process runs the program, and it alone uses what `thread_state::ThreadState`
//! holds. The others drive the protocol, and touch none of the program's pages but by `plurix-memory`.

#[cfg(all(target_os = "linux", target_arch = "x86_64"))]
mod api;
#[cfg(all(target_os = "linux", target_arch = "x86_64"))]
mod checkpoint;
#[cfg(target_os = "linux")]
mod client;
#[cfg(all(target_os = "linux", target_arch = "x86_64"))]
mod context;
#[cfg(all(target_os = "linux", target_arch = "x86_64"))]
mod crash;
#[cfg(all(target_os = "linux", target_arch = "x86_64"))]
mod exit;
#[cfg(target_os = "linux")]
mod handles;
#[cfg(all(target_os = "linux", target_arch = "x86_64"))]
mod locks;
#[cfg(all(target_os = "linux", target_arch = "x86_64"))]
mod malloc;
#[cfg(all(target_os = "linux", target_arch = "x86_64"))]
mod memory;
#[cfg(all(target_os = "linux", target_arch = "x86_64"))]
mod parmacs;
#[cfg(all(target_os = "linux", target_arch = "x86_64"))]
mod stack;
#[cfg(all(target_os = "linux", target_arch = "x86_64"))]
mod startup;
#[cfg(all(target_os = "linux", target_arch = "x86_64"))]
mod stdio;
#[cfg(all(target_os = "linux", target_arch = "x86_64"))]
mod thread_state;
#[cfg(all(target_os = "linux", target_arch = "x86_64"))]
mod worker;

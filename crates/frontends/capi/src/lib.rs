//! The Plurix runtime for C and C++ programs.
//!
//! A shared-memory program runs as several processes, each of which is one worker of a team. Its
//! global variables and allocations are pages of the Plurix heap, mapped at the same addresses in
//! every process, so they survive the failure of any process. Starting a worker copies none of this
//! memory, and a checkpoint only needs to add each worker's stack to it.
//!
//! ```text
//!   plurix station ──starts──► __wrap_main ──► join, map the job's memory ──► worker phases
//!                                                                                │     ▲
//!            program stack: main, or the function passed to CREATE ◄── switch ───┘     │
//!                  ├── barrier, worker exit, WAIT_FOR_END ── switch ───────────────────┘
//!                  └── lock, malloc, printf: run directly on the program stack
//! ```
//!
//! | module | purpose |
//! |---|---|
//! | `startup` | runs before `main`: joins the cluster, maps memory, forms the team |
//! | `worker` | the worker's run loop and its [rendezvous](plurix_jobs::rendezvous) with other workers |
//! | `context`, `stack` | program stacks, and switching between them and the runtime's stack |
//! | `checkpoint` | saves and restores the stack and the C library's state |
//! | `malloc` | the `malloc` family, and explicitly shared allocations |
//! | `stdio` | captures output so that it appears in order and exactly once |
//! | `exit`, `crash` | normal termination, restarts, and fatal signals |
//! | `parmacs`, `locks`, `api` | the functions that programs call |
//! | `client`, `handles` | transactions for any C program that joins a cluster |
//!
//! # Soundness
//!
//! The runtime cannot check what a C program does with its own memory. It only guarantees that its
//! own memory is disjoint from the program's: it is mapped elsewhere, and the linker script
//! (`plurix.ld`) keeps the runtime's variables out of the shared data segment. One thread per
//! process runs the program, and only that thread accesses a `thread_state::ThreadState`. The other
//! threads drive the protocol and access the program's pages only through `plurix-memory`.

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

// C programs pass shared memory to system calls. `c/syscalls.c` calls these replacements.
plurix::interpose_libc_io!();

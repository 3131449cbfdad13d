//! Built-in example applications and benchmarks for Plurix.
//!
//! Each application separates its computation from data placement. The computation consists of pure
//! functions on slices of plain data. The module's `app.rs` or `team.rs` passes in slices of shared
//! memory and distributes the work. All state is in shared memory, so a station may be killed at
//! any point: its replacement calls the same functions with the same arguments and gets the same
//! bytes.
//!
//! # Task-based applications
//!
//! These implement [`App`] directly and run as tasks on the transactional heap.
//!
//! - [`raytrace`]: recursive ray tracer with a read-only scene and independent tiles. Shows how a
//!   read-mostly program scales.
//! - [`wordcount`]: counts words per chunk and merges the counts. Demonstrates reductions; the
//!   output matches a shell pipeline byte for byte.
//! - [`bank`]: concurrent transfers between accounts. Demonstrates conflicts, and doubles as a test
//!   that no commit is lost or applied twice.
//!
//! # Team applications
//!
//! These are SPMD programs whose workers share ordinary memory and synchronize at barriers. Each
//! `team.rs` implements [`Program`](plurix::team::Program).
//! [`SyntheticProgram`](team::SyntheticProgram) turns such a program into an application and
//! verifies it against a single-process run. Every station runs one task that joins the team. If a
//! station fails, its replacement claims the task and the team rolls back to its latest checkpoint.
//!
//! - [`jacobi`] and [`sor`]: stencil solvers for the heat equation. Show the cost of sharing
//!   boundary rows.
//! - [`matmul`]: matrix multiplication in which all workers read one operand.
//! - [`tsp`]: traveling salesman search with a work queue under a single lock. Shows the cost of
//!   locks.
//! - [`lu`], [`fft`], [`radix`], [`barnes`] and [`water`]: modeled on five SPLASH-2 programs. Their
//!   access patterns are blocks, transposes, a permutation, a tree and lock-protected updates.
//! - [`replay`]: replays a trace of another program's memory accesses and synchronization.
//!
//! [`team`] contains their common code. [`AppCommand`] exposes all applications as subcommands, and
//! [`run_local`] runs one inside the current process.
//!
//! # Determinism
//!
//! The same input must produce bit-identical output on every machine, so that work repeated after a
//! crash is indistinguishable from the original. The crate therefore uses only seeded random number
//! generators, and no function of the platform's math library except the square root, which IEEE
//! 754 defines exactly.

pub mod app;
mod atomic_file;
pub mod bank;
pub mod barnes;
mod command;
pub mod fft;
pub mod heat_grid;
pub mod jacobi;
mod local;
pub mod lu;
pub mod matmul;
pub mod particles;
pub mod radix;
pub mod raytrace;
pub mod replay;
mod run_record;
pub mod sor;
pub mod team;
pub mod tsp;
pub mod water;
pub mod wordcount;

pub use app::{App, AppError, InvalidOption, Progress, Report};
pub use command::{AppCommand, register_all};
pub use local::run_local;

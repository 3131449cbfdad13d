//! `plurix cluster inspect`: shows what a running cluster's heap contains and how it is used.

mod conflicts;
mod pages;
mod roots;

use crate::Exit;
use crate::client::observer::InspectArgs;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// List the named roots of a heap.
    #[command(after_help = roots::EXAMPLES)]
    Roots(InspectArgs),
    /// Show how the pages of a heap are allocated, and which stations cache them.
    Pages(pages::Options),
    /// Show the cache lines that cause the most transaction conflicts, and suggest fixes.
    Conflicts(conflicts::Options),
}

pub(crate) fn run(command: &Command) -> anyhow::Result<Exit> {
    match command {
        Command::Roots(options) => roots::run(options),
        Command::Pages(options) => pages::run(options),
        Command::Conflicts(options) => conflicts::run(options),
    }
}

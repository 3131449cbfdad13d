//! Commands with which the job starts work outside its process tree, such as `srun` and `sbatch`.
//!
//! A rollback can neither end that work nor undo its changes, and the restored program runs the
//! command again.
//!
//! **Invariant**: no such command is repeated silently. Its record is durable before it runs, and a
//! rollback to an earlier checkpoint stops or warns, according to its [`OutsideWork`].

use serde::{Deserialize, Serialize};

use crate::log::record::Note;
use crate::rollback::Context;
use crate::shared_paths::summarize;
use crate::{Error, OnConflict, Result};

/// Maximum number of characters of a command line that are recorded.
const LINE_CHARACTERS_MAX: usize = 80;

/// What a command starts outside the job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum OutsideWork {
    /// A part of the job's own computation, as with `srun`. Repeating it could change the job's
    /// result, so a rollback needs the user's consent.
    Tasks,
    /// Work that is independent of the job, as with `sbatch`. A rollback warns of it.
    Request,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct OutsideCommand {
    work: OutsideWork,
    /// The start of the command line.
    line: String,
}

impl OutsideCommand {
    pub(crate) fn new(work: OutsideWork, line: &str) -> Self {
        let line = abbreviate(line);
        Self { work, line }
    }
}

/// Shortens a command `line` to one short line of a message.
fn abbreviate(line: &str) -> String {
    let mut characters = line
        .chars()
        .map(|it| if it.is_control() { ' ' } else { it });
    let mut start = String::from_iter(characters.by_ref().take(LINE_CHARACTERS_MAX));
    if characters.next().is_some() {
        start.push_str("...");
    }
    start
}

/// Fails if the `notes` since the checkpoint show tasks outside the job, unless the user has
/// accepted their repetition.
pub(crate) fn check(context: &Context<'_>, notes: &[Note]) -> Result<()> {
    let commands = quoted_lines(notes, |work| work == OutsideWork::Tasks);
    if commands.is_empty() || context.policy.on_conflict != OnConflict::Stop {
        return Ok(());
    }
    Err(Error::Incompatible(format!(
        "a rollback would repeat a command whose tasks run outside the job: {}; Plurix can neither \
         end those tasks nor undo their changes; make sure that they have ended, delete their \
         partial results, and run `{} --on-conflict keep`",
        summarize(&commands),
        context.policy.resume_command()
    )))
}

/// Warns of the commands in the `notes` since the checkpoint, which the program will repeat.
pub(crate) fn warn(context: &Context<'_>, notes: &[Note]) {
    let commands = quoted_lines(notes, |_| true);
    if !commands.is_empty() {
        context.host.warn(format!(
            "the program may repeat a command whose work outside the job is not undone, and may \
             still be running: {}",
            summarize(&commands)
        ));
    }
}

/// Returns the distinct command lines in `notes` whose work `is_wanted`, in backticks.
fn quoted_lines(notes: &[Note], is_wanted: impl Fn(OutsideWork) -> bool) -> Vec<String> {
    let mut lines = Vec::new();
    for note in notes {
        if let Note::OutsideCommand(command) = note
            && is_wanted(command.work)
        {
            lines.push(format!("`{}`", command.line));
        }
    }
    lines.sort();
    lines.dedup();
    lines
}

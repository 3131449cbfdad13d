//! Checks that the [output files](crate::output_files) still have what the job has written to them.
//!
//! They are the regular files on standard output and standard error. An `Entry` describes a file at
//! the checkpoint, and `Present` describes it now. A `Scan` has the job's changes in between.

use super::checksums::Likeness;
use super::verdict::{GROWN_SINCE_OLD_COPY, Present};
use super::verify::compare_contents;
use super::{Entry, Recovery, Role, Status};
use crate::error::{Context as _, Result};
use crate::output_files::{OUTPUT_BYTES_MAX, refill};
use crate::rollback::Context;
use crate::rollback::scan::Scan;
use crate::{LoadPages, Root};

impl Recovery {
    /// Checks that the files on standard output and standard error still have what the job had
    /// printed at the checkpoint. Resuming with `>` truncates them. Such a file is added to
    /// `outputs_to_refill` if the checkpoint has its contents. Returns a conflict for every other
    /// mismatch.
    pub(super) fn check_outputs(
        &mut self,
        context: &Context<'_>,
        scan: &Scan,
    ) -> Result<Vec<String>> {
        let root = context.root;
        let mut conflicts = Vec::new();
        // Only the redirection of a command that resumes the job truncates the files, so a job that
        // no command can resume needs no check.
        if !context.host.is_resumable() {
            return Ok(conflicts);
        }
        for (file, entry) in &self.catalog.entries {
            let Some(present) = find_output(root, scan, entry) else {
                // The entry is not an output file, or its stream has no file now.
                continue;
            };
            let name = root.describe(&present.location);
            // The user may be resuming an old checkpoint of a job that has finished since. The
            // additional output is then its final result, which a rollback would destroy.
            if self.job_may_have_ended && present.status.size > entry.status.size {
                conflicts.push(format!("{name}: {GROWN_SINCE_OLD_COPY}"));
                continue;
            }
            if is_intact(root, entry, &present)? {
                continue;
            }

            if entry.stored.is_some() && present.status.size <= OUTPUT_BYTES_MAX {
                // The checkpoint has the contents, and the file is small enough to be rewritten.
                self.outputs_to_refill.push(file.clone());
            } else {
                conflicts.push(format!(
                    "{name}: it lacks what the job has printed, which was too large to retain, so \
                     put the earlier file back and redirect with >>"
                ));
            }
        }
        Ok(conflicts)
    }

    /// Writes what the job had printed at the checkpoint back to the files on standard output and
    /// standard error that `check_outputs` has found truncated. `load_pages` fetches the
    /// checkpoint's pages.
    pub(crate) fn refill_outputs(&self, root: &Root, load_pages: &mut LoadPages<'_>) -> Result<()> {
        for file in &self.outputs_to_refill {
            let entry = &self.catalog.entries[file];
            let mut printed = vec![0; entry.status.size as usize];
            entry.load(load_pages, |offset, bytes| {
                printed[offset as usize..][..bytes.len()].copy_from_slice(bytes);
            })?;
            if let Some(output) = entry
                .output
                .and_then(|stream| root.outputs[stream].as_ref())
            {
                refill(output, &printed).context(format_args!("refill {}", root.describe(file)))?;
            }
        }
        Ok(())
    }
}

/// If `entry` describes a file that the job had written as standard output or standard error at the
/// checkpoint, returns the file that is on the same stream now. That may be a different file.
fn find_output<'a>(root: &Root, scan: &'a Scan, entry: &Entry) -> Option<Present<'a>> {
    if entry.role == Role::Input {
        return None;
    }
    let stream = entry.output?;
    let output = root.outputs[stream].as_ref()?;
    let location = output.location(root)?;
    let node_id = scan.find_by_identity(output.id);
    Some(Present {
        status: Status::at(&root.resolve(&location)).unwrap_or_default(),
        // If the job has changed the file after the checkpoint, `claim` has its saved old state.
        restored_state: node_id.and_then(|id| scan.changes[id].claim.as_deref()),
        location,
        // The caller ignores this field, and compares only metadata and contents.
        is_in_undo_log: true,
    })
}

/// Returns whether the `present` file still has what the job had printed to `entry`.
fn is_intact(root: &Root, entry: &Entry, present: &Present<'_>) -> Result<bool> {
    if present.status == entry.status {
        return Ok(true);
    }
    if entry.has_shrunk(present.status) {
        return Ok(false);
    }
    let likeness = compare_contents(root, entry, present)?;
    Ok(matches!(likeness, Likeness::Equal | Likeness::SamplesEqual))
}

//! Checks that the [output files](crate::output_files) still have what the job has written to them.

use super::checksums::Likeness;
use super::verify::{OUTDATED, Present, compare};
use super::{Recovery, Role, Status};
use crate::error::{Context as _, Result};
use crate::output_files::{OUTPUT_BYTES_MAX, refill};
use crate::rollback::Context;
use crate::rollback::scan::Scan;
use crate::{LoadPages, Root};

impl Recovery {
    /// Finds the output files that must be refilled. Returns a conflict for each that cannot be.
    pub(super) fn check_outputs(
        &mut self,
        context: &Context<'_>,
        scan: &Scan,
    ) -> Result<Vec<String>> {
        let (root, mut conflicts) = (context.root, Vec::new());
        let written = self
            .catalog
            .entries
            .iter()
            .filter(|it| it.1.role > Role::Input);
        for (file, entry) in written.filter(|_| context.host.is_resumable()) {
            let output = entry.output.and_then(|it| root.outputs[it].as_ref());
            let Some((id, location)) = output.and_then(|it| Some((it.id, it.location(root)?)))
            else {
                continue;
            };
            let present = Present {
                status: Status::at(&root.resolve(&location)).unwrap_or_default(),
                claim: scan
                    .find(id)
                    .and_then(|it| scan.changes[it].claim.as_deref()),
                location,
                is_recorded: true,
            };
            let (then, now) = (entry.status, present.status);
            let has_shrunk = now.size < entry.checksums.required_size(then.size);
            if self.has_lost_marker && now.size > then.size {
                conflicts.push(format!("{}: {OUTDATED}", root.describe(&present.location)));
            } else if now == then
                || !has_shrunk && compare(root, entry, &present)? <= Likeness::SamplesEqual
            {
                continue;
            } else if entry.stored.is_some() && now.size <= OUTPUT_BYTES_MAX {
                self.truncated.push(file.clone());
            } else {
                conflicts.push(format!(
                    "{}: it lacks what the job has printed, which was too large to retain, so put \
                     the earlier file back and redirect with >>",
                    root.describe(&present.location)
                ));
            }
        }
        Ok(conflicts)
    }

    /// Gives the truncated output files their contents from the checkpoint.
    pub(crate) fn refill_outputs(&self, root: &Root, source: &mut LoadPages<'_>) -> Result<()> {
        for file in &self.truncated {
            let entry = &self.catalog.entries[file];
            let mut former = vec![0; entry.status.size as usize];
            entry.load(source, |offset, bytes| {
                former[offset as usize..][..bytes.len()].copy_from_slice(bytes);
            })?;
            if let Some(output) = entry.output.and_then(|it| root.outputs[it].as_ref()) {
                refill(output, &former).context(format_args!("refill {}", root.describe(file)))?;
            }
        }
        Ok(())
    }
}

//! `plurix cluster inspect roots`: lists the named roots of a heap with their types, offsets and
//! sizes.

use crate::client::observer::InspectArgs;
use crate::units::format_bytes;
use crate::{Exit, output, table};

pub(super) const EXAMPLES: &str = "\
Examples:
  plurix cluster inspect roots 127.0.0.1:7700
  plurix cluster inspect roots node-1:7700 --keys keys --json | jq '.[] | [.name, .bytes]'

The type column is a fingerprint of the value's layout. Equal fingerprints mean equal types.";

/// Prints a table of the heap's roots.
pub(crate) fn run(options: &InspectArgs) -> anyhow::Result<Exit> {
    let roots = options.target.join_observer()?.roots()?;
    output::print_result(options.json, &roots, |roots| {
        if roots.is_empty() {
            return output::print_line("the heap has no roots");
        }
        let rows = roots.iter().map(|root| {
            vec![
                root.name.clone(),
                format!("{:016x}", root.fingerprint),
                format!("{:#x}", root.offset),
                format_bytes(root.bytes),
            ]
        });
        table::print("name|type|offset|bytes", rows);
    })
}

//! `plurix roots`: the names of a heap and what they stand for.

use clap::Args;

use crate::observer::InspectArgs;
use crate::units::format_bytes;
use crate::{Exit, output, table};

const EXAMPLES: &str = "\
Examples:
  plurix roots 127.0.0.1:7700
  plurix roots node-1:7700 --keys keys --json | jq '.[] | [.name, .bytes]'

The type is a fingerprint of the layout: two roots with the same one hold the same kind of value.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Options {
    #[command(flatten)]
    state: InspectArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(crate) fn run(options: &Options) -> anyhow::Result<Exit> {
    let roots = options.state.join_observer()?.roots()?;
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

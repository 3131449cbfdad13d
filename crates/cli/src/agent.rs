//! `plurix agent`: the hidden command that `plurix run` starts on each host.

use clap::Args;
use plurix_launcher::daemon::{Lifetime, relay, serve};
use plurix_launcher::hosts::executable_identity;

use crate::{Exit, output, signals};

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Print the size and checksum of this executable.
    #[arg(long)]
    identify: bool,
    /// Identifies the job and the host.
    #[arg(long, required_unless_present = "identify")]
    name: Option<String>,
    /// Keep the daemon inside the Slurm job step, so that it ends with the allocation.
    #[arg(long)]
    in_step: bool,
    /// Run the daemon. Standard input is its listening socket.
    #[arg(long)]
    daemon: bool,
}

/// Prints this executable's identity, runs the host's daemon, or relays a launcher's requests to
/// it.
pub(crate) fn run(options: &Options) -> anyhow::Result<Exit> {
    // Set the process name, which would be "exe" if the process was started through /proc.
    rustix::thread::set_name(c"plurix")?;
    signals::survive_warning_signals();
    let lifetime = if options.in_step {
        Lifetime::SlurmStep
    } else {
        Lifetime::Detached
    };
    match &options.name {
        None => output::print_line(executable_identity()?),
        Some(_) if options.daemon => serve(lifetime)?,
        Some(name) => relay(name, lifetime)?,
    }
    Ok(Exit::Done)
}

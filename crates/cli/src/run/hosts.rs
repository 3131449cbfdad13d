//! Validates the options that choose the real or emulated hosts of a run.

use anyhow::{bail, ensure};
use plurix_launcher::hosts::{Hosts, default_page_servers};
use plurix_netns::Lan;

use super::options::Options;
use crate::UsageError;

/// Returns `None` for a local run. Otherwise sets the defaults that depend on the hosts.
pub(super) fn resolve(options: &mut Options) -> anyhow::Result<Option<Hosts>> {
    if options.hosts.emulate_network.is_some() {
        check_emulation(options)?;
        return Ok(None);
    }
    let given = &options.hosts;

    let Some(hosts) = Hosts::listed(&given.hosts, given.ssh.clone())? else {
        let text = "--shard-servers needs --hosts or --emulate-network";
        ensure!(given.shard_servers.is_none(), UsageError::new(text));
        return Ok(None);
    };
    reject_local_options(options, &hosts)?;
    if !options.forwarded.has_stations {
        options.stations = hosts.slots.len() as u32;
    }
    let servers = options.page_servers;
    let count = hosts.names.len();
    if !options.forwarded.has_page_servers {
        options.page_servers = default_page_servers(count);
    } else if servers as usize > count {
        let text = format!("--page-servers {servers} needs {servers} hosts, not {count}");
        bail!(UsageError(text));
    }
    let valid = options.page_servers..=count as u32;
    if let Some(stores) = options.hosts.shard_servers.filter(|it| !valid.contains(it)) {
        let (servers, count) = valid.into_inner();
        bail!(UsageError(format!(
            "invalid --shard-servers {stores}: expected at least --page-servers ({servers}) \
             and at most the number of hosts ({count})"
        )));
    }
    Ok(Some(hosts))
}

/// Rejects the options that work only in a run on this machine.
fn reject_local_options(options: &Options, hosts: &Hosts) -> Result<(), UsageError> {
    let local = [
        ("--kill", !options.kill.is_empty()),
        ("--chaos", options.chaos.chaos.is_some()),
        ("--on-failure shrink", options.shrinks_on_failure()),
        ("--listen", options.listen.is_some()),
        ("--restore", options.restore.point.is_some()),
        ("--timeline", options.timeline.is_some()),
        ("--snoop", options.settings.is_snooping()),
    ];
    let remedy = if hosts.is_slurm() {
        "remove it, or unset SLURM_JOB_ID to run on this machine only"
    } else {
        "remove it"
    };
    if let Some((name, _)) = local.iter().find(|(_, is_given)| *is_given) {
        let text = format!("{name} is not supported on several hosts; {remedy}");
        return Err(UsageError(text));
    }
    match options.forwarded.security.first() {
        Some(option) => Err(UsageError(format!(
            "{} (or PLURIX_KEYS) is not supported on several hosts, where each run creates its \
             own keys; {remedy}",
            option.display()
        ))),
        None => Ok(()),
    }
}

/// Rejects the options that cannot be combined with `--emulate-network`.
fn check_emulation(options: &Options) -> Result<(), UsageError> {
    let given = &options.hosts;
    // Each station has an emulated host, and so has the page server.
    let hosts = options.stations + 1;
    let conflicts = [
        ("--dir", options.dir.is_some()),
        ("--listen", options.listen.is_some()),
        ("--page-servers", options.page_servers > 1),
        ("--keys or a secret", !options.forwarded.security.is_empty()),
    ];
    let message = if let Some((name, _)) = conflicts.iter().find(|(_, is_given)| *is_given) {
        format!("--emulate-network cannot be combined with {name}; remove one of them")
    } else if hosts as usize > Lan::HOSTS_MAX {
        let max = Lan::HOSTS_MAX - 1;
        format!("--emulate-network allows at most {max} stations")
    } else if let Some(count) = given.shard_servers.filter(|it| !(1..=hosts).contains(it)) {
        format!("invalid --shard-servers {count}: expected 1 to {hosts}, the number of hosts")
    } else {
        return Ok(());
    };
    Err(UsageError(message))
}

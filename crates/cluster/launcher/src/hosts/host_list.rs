//! Which hosts a run uses, and how they are reached.

use std::path::Path;

use super::slurm;
use super::ssh::Shell;
use crate::error::{Error, Result, bail, ensure};

/// Maximum number of stations, as for `--stations`.
const STATIONS_MAX: usize = 1000;

/// The validated hosts of a run.
#[derive(Debug, Default)]
pub struct Hosts {
    /// Distinct host names, in the order given.
    pub names: Vec<String>,
    /// Index into `names` for each station slot.
    pub slots: Vec<usize>,
    pub(super) shell: Shell,
}

impl Hosts {
    /// Whether the hosts are the nodes of a Slurm allocation.
    pub fn is_slurm(&self) -> bool {
        self.shell == Shell::Slurm
    }

    /// Whether the hosts are only the node of a Slurm allocation on which this process runs.
    pub fn is_own_node(&self) -> bool {
        self.is_slurm() && std::env::var("SLURMD_NODENAME").is_ok_and(|it| self.names == [it])
    }

    /// Determines the hosts of a run from the values of `--hosts` and `--ssh`, or else from the
    /// Slurm allocation. A single value `@FILE` stands for the hosts in that file. Returns `None`
    /// if neither names a host, which means a run on this machine.
    pub fn listed(hosts: &[String], ssh: Option<String>) -> Result<Option<Self>> {
        let (listed, shell) = if let [only] = hosts
            && let Some(file) = only.strip_prefix('@')
        {
            (read_hostfile(file.as_ref())?, Shell::Ssh(ssh))
        } else if !hosts.is_empty() {
            (hosts.to_vec(), Shell::Ssh(ssh))
        } else if ssh.is_some() {
            return Err(Error::Usage("--ssh needs --hosts".to_owned()));
        } else if let Some(nodes) = slurm::allocated_nodes()? {
            (nodes, Shell::Slurm)
        } else {
            return Ok(None);
        };
        Self::new(listed, shell).map(Some)
    }

    /// Returns the hosts through which a command reaches a running job.
    pub(super) fn of_running_job(names: &[&str], ssh: Option<String>) -> Result<Self> {
        let listed = Vec::from_iter(names.iter().map(ToString::to_string));
        let mut hosts = Self::new(listed, Shell::Ssh(ssh))?;
        let is_allocated = |nodes: Vec<String>| hosts.names.iter().all(|it| nodes.contains(it));
        if hosts.shell == Shell::Ssh(None) && slurm::allocated_nodes()?.is_some_and(is_allocated) {
            hosts.shell = Shell::Slurm;
        }
        Ok(hosts)
    }

    /// Validates the host names in `listed`, and removes duplicates. Each occurrence of a name is a
    /// slot for one station, as in an MPI host file, so `slots` keeps the host index of each
    /// occurrence.
    fn new(listed: Vec<String>, shell: Shell) -> Result<Self> {
        let count = listed.len();
        ensure!(
            (1..=STATIONS_MAX).contains(&count),
            Usage: "{count} hosts are listed; expected 1 to {STATIONS_MAX}"
        );
        let mut names: Vec<String> = Vec::new();
        let mut slots = Vec::new();
        for name in listed {
            // A leading hyphen would make the name an option of the remote shell.
            if name.is_empty() || name.starts_with('-') || name.contains(char::is_whitespace) {
                bail!(Usage: "invalid host '{name}': expected a name like node1 or user@node1");
            }
            if let Some(index) = names.iter().position(|other| *other == name) {
                slots.push(index);
            } else {
                slots.push(names.len());
                names.push(name);
            }
        }
        Ok(Self {
            names,
            slots,
            shell,
        })
    }
}

/// Returns the default number of page servers: three if possible, to tolerate the loss of a host,
/// and otherwise one, because two would tolerate no loss either.
pub fn default_page_servers(hosts: usize) -> u32 {
    if hosts >= 3 { 3 } else { 1 }
}

fn read_hostfile(file: &Path) -> Result<Vec<String>> {
    let text = std::fs::read_to_string(file).map_err(|error| error.to_string());
    let hosts = text.and_then(|text| parse_hostfile(&text));
    hosts.map_err(|reason| Error::Usage(format!("--hosts @{}: {reason}", file.display())))
}

/// Parses an MPI-style host file, with lines of the form `HOST` or `HOST slots=N` and `#` comments.
/// Returns each host name once per slot, which is a place for one station.
fn parse_hostfile(text: &str) -> Result<Vec<String>, String> {
    let mut hosts = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        let entry = line.split('#').next().unwrap_or_default();
        let invalid = || format!("line {number} is '{line}'; expected HOST or HOST slots=N");
        let (host, slots) = match entry.split_whitespace().collect::<Vec<_>>()[..] {
            [] => continue,
            [host] => (host, 1),
            [host, option] => (host, parse_slots(option).ok_or_else(invalid)?),
            _ => return Err(invalid()),
        };
        hosts.extend(vec![host.to_owned(); slots]);
    }
    Ok(hosts)
}

/// Returns the number in an `option` of the form `slots=N`, if it is in the permitted range.
fn parse_slots(option: &str) -> Option<usize> {
    let slots: usize = option.strip_prefix("slots=")?.parse().ok()?;
    (1..=STATIONS_MAX).contains(&slots).then_some(slots)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hostfile_has_comments_and_slots() {
        let listed = parse_hostfile("# rack 1\na slots=2\n\nme@b # slow\na\n").unwrap();
        let Hosts { names, slots, .. } = Hosts::new(listed, Shell::None).unwrap();
        assert_eq!(names, ["a", "me@b"]);
        assert_eq!(slots, [0, 0, 1, 0]);
        for text in ["a b", "a slots=0", "a slots=x", "a slots=1 b"] {
            assert!(parse_hostfile(text).is_err(), "{text}");
        }
        for listed in [vec![], vec![""], vec!["-oProxyCommand=x"]] {
            assert!(Hosts::of_running_job(&listed, None).is_err());
        }
    }
}

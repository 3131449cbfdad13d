//! Which hosts a run uses, and how they are reached.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};

use super::link::Shell;
use crate::UsageError;
use crate::run::emulation::Emulation;
use crate::run::options::Options;

/// Maximum number of stations, as for `--stations`.
const STATIONS_MAX: usize = 1000;

/// The validated hosts of a run.
#[derive(Debug)]
pub(crate) struct Hosts {
    /// Distinct host names, in the order given.
    pub(super) names: Vec<String>,
    /// Index into `names` for each station slot.
    pub(super) slots: Vec<usize>,
    pub(super) shell: Shell,
    /// Absolute path of the data directory on every host.
    pub(crate) dir: Option<PathBuf>,
}

impl Hosts {
    /// Returns `None` for a local run. Otherwise takes `--dir` out of `options`, and sets the
    /// defaults that depend on the hosts.
    pub(in crate::run) fn resolve(options: &mut Options) -> anyhow::Result<Option<Self>> {
        if options.hosts.emulate_network.is_some() {
            Emulation::check(options)?;
            return Ok(None);
        }
        let given = &options.hosts;
        let hostfile = given.hostfile.as_deref();
        let Some(mut hosts) = Self::listed(&given.hosts, hostfile, given.ssh.clone())? else {
            if given.shard_servers.is_some() {
                let text = "--shard-servers needs --hosts, --hostfile or --emulate-network";
                return Err(UsageError::new(text).into());
            }
            return Ok(None);
        };
        reject_local_options(options, &hosts.shell)?;
        if !options.forwarded.has_stations {
            options.stations = hosts.slots.len() as u32;
        }
        let (servers, count) = (options.page_servers, hosts.names.len());
        if !options.forwarded.has_page_servers {
            options.page_servers = default_page_servers(count);
        } else if servers as usize > count {
            let text = format!("--page-servers {servers} needs {servers} hosts, not {count}");
            return Err(UsageError(text).into());
        }
        let valid = options.page_servers..=count as u32;
        if let Some(stores) = options.hosts.shard_servers.filter(|it| !valid.contains(it)) {
            let (servers, count) = valid.into_inner();
            return Err(UsageError(format!(
                "invalid --shard-servers {stores}: expected at least --page-servers ({servers}) \
                 and at most the number of hosts ({count})"
            ))
            .into());
        }
        hosts.dir = options.dir.take().as_deref().map(normalize).transpose()?;
        Ok(Some(hosts))
    }

    /// Returns the hosts that `--hosts`, `--hostfile` or the Slurm allocation lists, if any.
    pub(super) fn listed(
        hosts: &[String],
        hostfile: Option<&Path>,
        ssh: Option<String>,
    ) -> anyhow::Result<Option<Self>> {
        let (listed, shell) = if let Some(file) = hostfile {
            (read_hostfile(file)?, Shell::Ssh(ssh))
        } else if !hosts.is_empty() {
            (hosts.to_vec(), Shell::Ssh(ssh))
        } else if ssh.is_some() {
            return Err(UsageError("--ssh needs --hosts or --hostfile".to_owned()).into());
        } else if let Some(nodes) = slurm_nodes()? {
            (nodes, Shell::Slurm)
        } else {
            return Ok(None);
        };
        let (names, slots) = distinct(listed)?;
        Ok(Some(Self {
            names,
            slots,
            shell,
            dir: None,
        }))
    }

    /// Returns the hosts through which a command reaches the job that runs with `dir`.
    pub(super) fn of_running_job(
        names: &[&str],
        ssh: Option<String>,
        dir: &Path,
    ) -> anyhow::Result<Self> {
        let (names, slots) = distinct(names.iter().map(ToString::to_string).collect())?;
        let shell = match ssh {
            None if slurm_nodes()?.is_some_and(|it| names.iter().all(|name| it.contains(name))) => {
                Shell::Slurm
            }
            ssh => Shell::Ssh(ssh),
        };
        Ok(Self {
            names,
            slots,
            shell,
            dir: Some(normalize(dir)?),
        })
    }
}

/// Returns the absolute and normalized form of `--dir`, because agents are found by a hash of it.
fn normalize(dir: &Path) -> anyhow::Result<PathBuf> {
    let dir = std::path::absolute(dir)
        .context("cannot resolve --dir against the working directory; use an absolute path")?;
    Ok(dir.components().collect())
}

/// Returns the default number of page servers: three if possible, to tolerate the loss of a host,
/// and otherwise one, because two would tolerate no loss either.
pub(super) fn default_page_servers(hosts: usize) -> u32 {
    if hosts >= 3 { 3 } else { 1 }
}

fn reject_local_options(options: &Options, shell: &Shell) -> Result<(), UsageError> {
    let local = [
        ("--kill", !options.kill.is_empty()),
        ("--chaos", options.chaos.duration().is_some()),
        ("--on-failure shrink", options.shrinks_on_failure()),
        ("--listen", options.listen.is_some()),
        ("--restore", options.restore.point.is_some()),
        ("--timeline", options.timeline.is_some()),
        ("--snoop", options.settings.is_snooping()),
    ];
    let remedy = match shell {
        Shell::Ssh(_) => "remove it",
        Shell::Slurm => "remove it, or unset SLURM_JOB_ID to run on this machine only",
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

/// The distinct names in `listed`, and the index of each entry among them.
fn distinct(listed: Vec<String>) -> Result<(Vec<String>, Vec<usize>), UsageError> {
    if !(1..=STATIONS_MAX).contains(&listed.len()) {
        let count = listed.len();
        let text = format!("{count} hosts are listed; expected 1 to {STATIONS_MAX}");
        return Err(UsageError(text));
    }
    let (mut names, mut slots) = (Vec::new(), Vec::new());
    for name in listed {
        // A leading hyphen would make the name an option of the remote shell.
        if name.is_empty() || name.starts_with('-') || name.contains(char::is_whitespace) {
            let text = format!("invalid host '{name}': expected a name like node1 or user@node1");
            return Err(UsageError(text));
        }
        let known = names.iter().position(|other| *other == name);
        slots.push(known.unwrap_or(names.len()));
        if known.is_none() {
            names.push(name);
        }
    }
    Ok((names, slots))
}

fn read_hostfile(file: &Path) -> Result<Vec<String>, UsageError> {
    let text = std::fs::read_to_string(file).map_err(|error| error.to_string());
    let hosts = text.and_then(|text| parse_hostfile(&text));
    hosts.map_err(|reason| UsageError(format!("--hostfile {}: {reason}", file.display())))
}

fn parse_hostfile(text: &str) -> Result<Vec<String>, String> {
    let mut hosts = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        let entry = line.split('#').next().unwrap_or_default();
        let invalid = || format!("line {number} is '{line}'; expected HOST or HOST slots=N");
        let (host, slots) = match entry.split_whitespace().collect::<Vec<_>>()[..] {
            [] => continue,
            [host] => (host, Some(1)),
            [host, slots] => (
                host,
                slots.strip_prefix("slots=").and_then(|n| n.parse().ok()),
            ),
            _ => return Err(invalid()),
        };
        let slots = slots.filter(|slots| (1..=STATIONS_MAX).contains(slots));
        hosts.extend(vec![host.to_owned(); slots.ok_or_else(invalid)?]);
    }
    Ok(hosts)
}

/// The nodes of the Slurm allocation that this process runs in, if any.
fn slurm_nodes() -> anyhow::Result<Option<Vec<String>>> {
    let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    let (Some(_), Some(list)) = (variable("SLURM_JOB_ID"), variable("SLURM_JOB_NODELIST")) else {
        return Ok(None);
    };
    let failed = format!("cannot expand the Slurm node list {list} with scontrol");
    let mut scontrol = Command::new("scontrol");
    let output = scontrol.args(["show", "hostnames", &list]).output();
    let output = output.with_context(|| failed.clone())?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{failed}: {}", errors.trim());
    let nodes = String::from_utf8_lossy(&output.stdout);
    Ok(Some(nodes.split_whitespace().map(str::to_owned).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hostfile_has_comments_and_slots() {
        let listed = parse_hostfile("# rack 1\na slots=2\n\nme@b # slow\na\n").unwrap();
        let (names, slots) = distinct(listed).unwrap();
        assert_eq!(names, ["a", "me@b"]);
        assert_eq!(slots, [0, 0, 1, 0]);
        for text in ["a b", "a slots=0", "a slots=x", "a slots=1 b"] {
            assert!(parse_hostfile(text).is_err(), "{text}");
        }
        for listed in [vec![], vec![""], vec!["-oProxyCommand=x"]] {
            assert!(distinct(listed.into_iter().map(str::to_owned).collect()).is_err());
        }
    }
}

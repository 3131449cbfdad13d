//! `plurix doctor`: checks whether hosts can run jobs. It reaches them through the same agents as
//! `plurix run`.

mod examine;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use clap::Args;
use serde::{Deserialize, Serialize};

use super::connections::{Host, State};
use super::network::PORTS;
use super::protocol::{Reply, Request};
use super::{Connections, Hosts};
use crate::{Exit, output};
pub(super) use examine::{Findings, examine};

/// Time allowed for each step on a host.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_PERIOD: Duration = Duration::from_millis(10);
/// Larger clock offsets are reported. The measurement includes the latency of the remote shell.
const CLOCK_OFFSET_MAX: Duration = Duration::from_secs(1);

const EXAMPLES: &str = "\
Examples:
  plurix doctor
      (checks this host)
  plurix doctor --hosts a,b,c";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Options {
    /// Check these hosts, over SSH [default: the nodes of the Slurm allocation, or else only this
    /// machine].
    #[arg(long, value_name = "HOST,...", value_delimiter = ',')]
    hosts: Vec<String>,
    /// Read the hosts from this file: one `HOST` or `HOST slots=N` per line.
    #[arg(long, value_name = "FILE", conflicts_with = "hosts")]
    hostfile: Option<PathBuf>,
    /// Remote shell, called as `COMMAND HOST ARGS...` [default: ssh in batch mode].
    #[arg(long, value_name = "COMMAND")]
    ssh: Option<String>,
    /// Print the results as JSON.
    #[arg(long)]
    json: bool,
    /// Try the kernel's features in this process.
    #[arg(long, hide = true)]
    probe: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Status {
    Ok,
    /// Jobs run, but more slowly or with a restriction.
    Warning,
    Failed,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Check {
    name: String,
    status: Status,
    /// The measured value, or the problem and its remedy.
    detail: String,
}

impl Check {
    fn new(name: impl Into<String>, status: Status, detail: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            status,
            detail: detail.into(),
        }
    }
}

#[derive(Debug, Serialize)]
struct HostReport {
    host: String,
    checks: Vec<Check>,
}

#[derive(Debug, Serialize)]
struct Report {
    /// Number of failed checks.
    failed: usize,
    hosts: Vec<HostReport>,
}

pub(crate) fn run(options: &Options) -> anyhow::Result<Exit> {
    if options.probe {
        return examine::probe().map(|()| Exit::Done);
    }
    let hostfile = options.hostfile.as_deref();
    let hosts = match Hosts::listed(&options.hosts, hostfile, options.ssh.clone())? {
        Some(hosts) => check_hosts(hosts)?,
        None => vec![HostReport {
            host: "this machine".to_owned(),
            checks: examine(&[])?.checks,
        }],
    };
    let checks = hosts.iter().flat_map(|it| &it.checks);
    let failed = checks.filter(|it| it.status == Status::Failed).count();
    output::print_result(options.json, &Report { failed, hosts }, print)?;
    Ok(if failed > 0 { Exit::Failed } else { Exit::Done })
}

fn print(report: &Report) {
    for HostReport { host, checks } in &report.hosts {
        output::print_line(host);
        for check in checks {
            let status = match check.status {
                Status::Ok => "ok",
                Status::Warning => "warning",
                Status::Failed => "FAILED",
            };
            let line = format!("  {status:7}  {:23}  {}", check.name, check.detail);
            output::print_line(line.trim_end());
        }
    }
    output::print_line(match report.failed {
        0 => "no check failed".to_owned(),
        1 => "1 check failed".to_owned(),
        count => format!("{count} checks failed"),
    });
}

/// Waits until no reachable host `is_pending`, and excludes those that time out. Returns when each
/// host's answer was first seen.
fn wait(
    remote: &mut Connections,
    is_pending: impl Fn(&Host) -> bool,
) -> anyhow::Result<Vec<Option<SystemTime>>> {
    let (start, mut times) = (remote.clock.now(), vec![None; remote.hosts.len()]);
    while times.contains(&None) {
        remote.poll(POLL_PERIOD)?;
        let is_late = remote.clock.now() - start > TIMEOUT;
        for (host, time) in remote.hosts.iter_mut().zip(&mut times) {
            if matches!(host.state, State::Closed | State::Excluded) || !is_pending(host) {
                time.get_or_insert_with(SystemTime::now);
            } else if is_late {
                host.exclude("it does not respond".to_owned());
            }
        }
    }
    Ok(times)
}

/// Sends `request` to all reachable hosts, and waits for their answers.
fn ask(remote: &mut Connections, request: &Request) -> anyhow::Result<Vec<Option<SystemTime>>> {
    for host in &mut remote.hosts {
        host.answer = None;
        host.send(request.clone());
    }
    wait(remote, |it| it.answer.is_none())
}

fn check_hosts(hosts: Hosts) -> anyhow::Result<Vec<HostReport>> {
    let mut remote = Connections::connect(hosts, Duration::ZERO)?;
    remote.is_owner = true;
    let reports = ask_hosts(&mut remote);
    remote.shut_down(false, || false);
    reports
}

fn ask_hosts(remote: &mut Connections) -> anyhow::Result<Vec<HostReport>> {
    wait(remote, |it| it.state == State::Connecting)?;
    ask(remote, &Request::Prepare { dir: None })?;
    let prepared = remote.hosts.iter().filter_map(|host| match &host.answer {
        Some(Reply::Prepared(info)) => Some((host.name.clone(), info.endpoint.clone())),
        _ => None,
    });
    let (peers, endpoints): (Vec<_>, Vec<_>) = prepared.unzip();
    let own_round_trips = super::network::round_trips(&endpoints)?;
    let times = ask(remote, &Request::Examine { endpoints })?;
    let mut cpu = BTreeSet::new();
    for host in &remote.hosts {
        if let Some(Reply::Examined(findings)) = &host.answer {
            cpu.extend(findings.cpu.clone());
        }
    }
    let report = |(host, time): (&Host, Option<SystemTime>)| {
        let (Some(Reply::Examined(findings)), Some(time)) = (&host.answer, time) else {
            return unreachable_host(host);
        };
        let mut checks = vec![Check::new("remote shell", Status::Ok, "")];
        checks.extend(findings.checks.clone());
        checks.extend([
            check_cpu(&findings.cpu, &cpu),
            check_clock(findings.time, time),
        ]);
        for (index, peer) in peers.iter().enumerate() {
            checks.push(match *peer == host.name {
                true => check_connection("TCP from this machine", own_round_trips[index]),
                false => check_connection(&format!("TCP to {peer}"), findings.round_trips[index]),
            });
        }
        let host = host.name.clone();
        HostReport { host, checks }
    };
    Ok(remote.hosts.iter().zip(times).map(report).collect())
}

fn unreachable_host(Host { name, problem, .. }: &Host) -> HostReport {
    let text = format!(
        "{problem}; make sure that 'ssh {name} true' works without a password, or specify another \
         remote shell with --ssh"
    );
    HostReport {
        host: name.clone(),
        checks: vec![Check::new("remote shell", Status::Failed, text)],
    }
}

/// Compares a host's instruction set extensions with those of `all` hosts.
fn check_cpu(own: &BTreeSet<String>, all: &BTreeSet<String>) -> Check {
    let missing = Vec::from_iter(all.difference(own).map(String::as_str));
    if missing.is_empty() {
        return Check::new("CPU", Status::Ok, "");
    }
    let text = format!(
        "lacks extensions that other hosts have ({}), so it cannot run threads or resume programs \
         that have started there; use hosts with the same CPU generation",
        missing.join(", ")
    );
    Check::new("CPU", Status::Failed, text)
}

fn check_clock(remote: SystemTime, local: SystemTime) -> Check {
    let offset = remote
        .duration_since(local)
        .unwrap_or_else(|it| it.duration());
    if offset <= CLOCK_OFFSET_MAX {
        return Check::new("clock", Status::Ok, "");
    }
    let text = format!(
        "differs from this machine's by {:.1} s, so threads see different times of day; \
         synchronize the clocks with NTP",
        offset.as_secs_f64()
    );
    Check::new("clock", Status::Warning, text)
}

fn check_connection(name: &str, round_trip: Option<Duration>) -> Check {
    let Some(time) = round_trip else {
        let text = format!(
            "no address is reachable; check the routes, and allow TCP between the hosts and to \
             their ports {} to {} in the firewall",
            PORTS.start,
            PORTS.end - 1
        );
        return Check::new(name, Status::Failed, text);
    };
    let text = format!("round trip {:.3} ms", time.as_secs_f64() * 1e3);
    Check::new(name, Status::Ok, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_that_differ_are_reported() {
        let all = BTreeSet::from(["avx2", "avx512f"].map(str::to_owned));
        let check = check_cpu(&BTreeSet::from(["avx2".to_owned()]), &all);
        assert!(check.status == Status::Failed && check.detail.contains("(avx512f)"));
        let [early, late] = [0, 5].map(|it| SystemTime::UNIX_EPOCH + Duration::from_secs(it));
        assert_eq!(check_clock(early, late).status, Status::Warning);
        assert_eq!(check_clock(late, early).status, Status::Warning);
    }
}

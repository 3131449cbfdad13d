//! `plurix doctor`: checks whether hosts can run jobs. It reaches them through the same agents as
//! `plurix run`.
//!
//! An *agent* is the process that executes requests on a host, through a remote shell. Its latest
//! answer is in `Host::answer`. A host is unreachable if its state is `Closed` or `Excluded`.

mod examine;
mod test_jobs;

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use crate::error::Result;
use crate::hosts::Hosts;
use crate::hosts::addresses::{Endpoint, PORTS, round_trips};
use crate::hosts::connections::{Connections, Host, State};
use crate::job::mixed_cpus::{Cpu, missing, most_portable};
use crate::protocol::{Reply, Request};

pub use examine::probe;
pub(crate) use examine::{Findings, check_resume, examine};

/// Time allowed for the test jobs of a host.
const JOBS_TIMEOUT: Duration = test_jobs::TIMEOUT.saturating_mul(5);
/// Time allowed for any other step on a host.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Larger clock offsets are reported.
const CLOCK_OFFSET_MAX: Duration = Duration::from_secs(1);

/// The verdict of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    /// Jobs run.
    Ok,
    /// Jobs run, but more slowly or with a restriction.
    Warning,
    /// Some or all jobs cannot run.
    Failed,
}

/// The result of one check.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Check {
    /// What was checked.
    pub name: String,
    /// The verdict.
    pub status: Status,
    /// The measured value, or the problem and its remedy.
    pub detail: String,
}

impl Check {
    fn of<T>(name: &str, result: &Result<T>) -> Self {
        match result {
            Ok(_) => Self::new(name, Status::Ok, ""),
            Err(error) => Self::new(name, Status::Failed, error.to_string()),
        }
    }

    fn new(name: impl Into<String>, status: Status, detail: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            status,
            detail: detail.into(),
        }
    }
}

/// The checks of one host.
#[derive(Debug, Serialize)]
pub struct HostReport {
    /// The name of the host.
    pub host: String,
    /// The results, in display order.
    pub checks: Vec<Check>,
}

/// Polls the connections until no reachable host satisfies `is_pending`. A host that is still
/// pending after `timeout` is excluded from further checks. Returns, for each host, the time at
/// which the wait for it ended, which the clock check needs.
fn wait(
    remote: &mut Connections,
    timeout: Duration,
    is_pending: impl Fn(&Host) -> bool,
) -> Result<Vec<Option<SystemTime>>> {
    let start = remote.clock.now();
    let mut end_times: Vec<Option<SystemTime>> = vec![None; remote.hosts.len()];
    while end_times.contains(&None) {
        // `poll` limits its wait to a fraction of a second, so `timeout` is checked regularly.
        remote.poll(Duration::MAX)?;
        let is_late = remote.clock.now() - start > timeout;
        for (host, ended_at) in remote.hosts.iter_mut().zip(&mut end_times) {
            let is_reachable = !matches!(host.state, State::Closed | State::Excluded);
            let is_awaited = is_reachable && is_pending(host);
            if is_awaited && is_late {
                // The next iteration finds this host unreachable, and ends the wait for it.
                host.exclude("it does not respond".to_owned());
            } else if !is_awaited && ended_at.is_none() {
                *ended_at = Some(SystemTime::now());
            }
        }
    }
    Ok(end_times)
}

/// Sends `request` to all reachable hosts, and waits for their answers. Returns, for each host,
/// when it answered or was given up.
fn ask(
    remote: &mut Connections,
    request: &Request,
    timeout: Duration,
) -> Result<Vec<Option<SystemTime>>> {
    for host in &mut remote.hosts {
        host.answer = None;
        host.send(request.clone());
    }
    wait(remote, timeout, |it| it.answer.is_none())
}

/// Runs `plurix doctor` on `hosts`, or on this machine if there are none, and returns the results
/// for each host.
pub fn check(hosts: Option<Hosts>) -> Result<Vec<HostReport>> {
    let Some(hosts) = hosts else {
        let host = "this machine".to_owned();
        let checks = examine(&[])?.checks;
        return Ok(vec![HostReport { host, checks }]);
    };

    // There is no job, and so no data directory and no failure detector.
    let (dir, failure_timeout) = (None, Duration::ZERO);
    let mut remote = Connections::new(hosts, dir, failure_timeout)?;
    remote.connect()?;
    let reports = ask_hosts(&mut remote);
    remote.stop_agents();
    reports
}

/// Runs the checks of `plurix doctor` through the agents of the `remote` hosts, and returns a
/// report for each host. Each host examines itself and its connections. This process adds the
/// checks that compare hosts: CPU extensions, clocks, and resuming another host's checkpoint.
fn ask_hosts(remote: &mut Connections) -> Result<Vec<HostReport>> {
    wait(remote, TIMEOUT, |it| it.state == State::Connecting)?;
    let (peers, endpoints) = open_test_ports(remote)?;
    let round_trips_from_here = round_trips(&endpoints)?;

    // Have each host examine itself, and its connections to those ports.
    let asked_at = SystemTime::now();
    let answered_at = ask(remote, &Request::Examine { endpoints }, JOBS_TIMEOUT)?;
    let all_findings = Vec::from_iter(remote.hosts.iter_mut().map(take_findings));

    // A job starts its program on the CPU from which it can move to the most other hosts.
    let cpus = Vec::from_iter(all_findings.iter().flatten().map(|it| &it.cpu));
    let start_cpu_index = most_portable(&cpus);

    let resume_checks = resume_between_kinds(remote, &all_findings)?;

    // Combine each host's own findings with the checks that compare it to the others.
    let report = |(index, host): (usize, &Host)| {
        let (Some(findings), Some(received_at)) = (&all_findings[index], answered_at[index]) else {
            return unreachable_host(host);
        };
        let mut checks = vec![Check::new("remote shell", Status::Ok, &findings.platform)];
        checks.extend(findings.checks.clone());
        checks.extend(resume_checks[index].clone());
        checks.extend([
            check_cpu(&findings.cpu, cpus[start_cpu_index], &cpus),
            check_clock(findings.times, [asked_at, received_at]),
        ]);
        checks.extend(check_connections(
            host,
            findings,
            &peers,
            &round_trips_from_here,
        ));
        let host = host.name.clone();
        HostReport { host, checks }
    };
    Ok(remote.hosts.iter().enumerate().map(report).collect())
}

/// Has each host open a port for the connection tests. Returns the names and the endpoints of the
/// hosts that have answered, in the same order.
fn open_test_ports(remote: &mut Connections) -> Result<(Vec<String>, Vec<Endpoint>)> {
    ask(remote, &Request::Prepare { dir: None }, TIMEOUT)?;
    let prepared = remote.hosts.iter().filter_map(|host| match &host.answer {
        Some(Reply::Prepared(info)) => Some((host.name.clone(), info.endpoint.clone())),
        _ => None,
    });
    Ok(prepared.unzip())
}

/// Takes the host's answer to `Request::Examine`, if there is one.
fn take_findings(host: &mut Host) -> Option<Findings> {
    match host.answer.take() {
        Some(Reply::Examined(findings)) => Some(findings),
        _ => None,
    }
}

/// Returns a check of the TCP connection from `host` to each of the `peers`, which are host names.
/// The round-trip times in the host's `findings` and in `from_here` have one entry per peer.
fn check_connections(
    host: &Host,
    findings: &Findings,
    peers: &[String],
    from_here: &[Option<Duration>],
) -> Vec<Check> {
    let mut checks = Vec::new();
    for (index, peer) in peers.iter().enumerate() {
        checks.push(if *peer == host.name {
            // Instead of the host's connection to itself, show the one from this machine.
            check_connection("TCP from this machine", from_here[index])
        } else {
            check_connection(&format!("TCP to {peer}"), findings.round_trips[index])
        });
    }
    checks
}

/// A host that represents all hosts with its kernel and CPU.
struct Kind<'a> {
    host: usize,
    cpu: &'a Cpu,
    /// The checkpoint of the test program that the host has taken.
    checkpoint: &'a [u8],
}

/// Picks one representative for each kind of host (each combination of kernel and CPU), so that
/// resuming need not be tested between all pairs of hosts. Only hosts whose `findings` include a
/// checkpoint of the test program qualify.
fn one_host_per_kind(findings: &[Option<Findings>]) -> Vec<Kind<'_>> {
    let mut seen = BTreeSet::new();
    let mut kinds = Vec::new();
    for (host, found) in findings.iter().enumerate() {
        if let Some(Findings {
            platform,
            cpu,
            checkpoint: Some(checkpoint),
            ..
        }) = found
            && seen.insert((platform, cpu))
        {
            kinds.push(Kind {
                host,
                cpu,
                checkpoint,
            });
        }
    }
    kinds
}

/// Tests whether a job can move between different kinds of host (combinations of kernel and CPU).
/// Resumes the test checkpoint from each kind on each other kind that has all its CPU extensions.
/// Returns, for each host, the checks in which it was the target.
fn resume_between_kinds(
    remote: &mut Connections,
    findings: &[Option<Findings>],
) -> Result<Vec<Vec<Check>>> {
    let kinds = one_host_per_kind(findings);
    let mut checks = vec![Vec::new(); findings.len()];
    for source in &kinds {
        let can_resume =
            |other: &&Kind<'_>| other.host != source.host && other.cpu.is_superset(source.cpu);
        for target in kinds.iter().filter(can_resume).map(|kind| kind.host) {
            checks[target].extend(resume_on(remote, target, source)?);
        }
    }
    Ok(checks)
}

/// Has host number `target` resume from the checkpoint of `source`, and returns the verdict.
fn resume_on(remote: &mut Connections, target: usize, source: &Kind<'_>) -> Result<Vec<Check>> {
    let origin = remote.hosts[source.host].name.clone();
    let checkpoint = source.checkpoint.to_vec();
    remote.hosts[target].send(Request::Resume { origin, checkpoint });

    let target_name = remote.hosts[target].name.clone();
    let is_pending = |it: &Host| it.name == target_name && it.answer.is_none();
    wait(remote, JOBS_TIMEOUT, is_pending)?;
    Ok(match remote.hosts[target].answer.take() {
        Some(Reply::Resumed(check)) => vec![check],
        _ => unreachable_host(&remote.hosts[target]).checks,
    })
}

/// Returns the report for a host whose agent did not start or answer.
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

/// Checks whether a program can move to a host whose CPU has the extensions `own`. Lacking an
/// extension of `start`, the CPU on which programs start, is a failure. Lacking one of any other
/// CPU in `all` is only a warning.
fn check_cpu(own: &Cpu, start: &Cpu, all: &[&Cpu]) -> Check {
    // `missing(a, b)` lists the extensions of `a` that `b` lacks, or is `None` if there are none.
    if let Some(names) = missing(start, own) {
        let text = format!(
            "lacks extensions of the host on which programs start ({names}), so it cannot run \
             their threads or resume them; use hosts of one CPU family"
        );
        return Check::new("CPU", Status::Failed, text);
    }
    let Some(names) = all.iter().find_map(|it| missing(it, own)) else {
        return Check::new("CPU", Status::Ok, "");
    };
    let text = format!(
        "lacks extensions of another host ({names}), so it may be unable to resume a job that was \
         started without this host"
    );
    Check::new("CPU", Status::Warning, text)
}

/// Checks a host's clock against this machine's, from the times of one request on both. With equal
/// clocks, the host starts the request after it was sent, and finishes before its answer is
/// received, whatever the latency. So any violation of that order is a clock offset.
fn check_clock(on_host: [SystemTime; 2], here: [SystemTime; 2]) -> Check {
    let [started_at, finished_at] = on_host;
    let [sent_at, received_at] = here;
    let behind = sent_at.duration_since(started_at).unwrap_or_default();
    let ahead = finished_at.duration_since(received_at).unwrap_or_default();
    let offset = behind.max(ahead);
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

/// Turns the result of a connection test into a check. `round_trip` is `None` if it has failed.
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
        let own = BTreeSet::from(["avx2".to_owned()]);
        assert_eq!(check_cpu(&own, &own, &[&all]).status, Status::Warning);
        let check = check_cpu(&own, &all, &[&all]);
        assert!(check.status == Status::Failed && check.detail.contains("(avx512f)"));
        let [early, late] = [0, 5].map(|it| SystemTime::UNIX_EPOCH + Duration::from_secs(it));
        assert_eq!(check_clock([early; 2], [late; 2]).status, Status::Warning);
        assert_eq!(check_clock([late; 2], [early; 2]).status, Status::Warning);
        assert_eq!(check_clock([early; 2], [early, late]).status, Status::Ok);
    }
}

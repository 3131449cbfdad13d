//! Chooses the host on which an unmodified executable starts, if the hosts have different CPUs.
//!
//! A program selects its instructions at startup, and can then move only to a CPU that has all
//! extensions of the first one.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::Job;

/// The instruction set extensions of a CPU.
pub(crate) type Cpu = BTreeSet<String>;

pub(crate) fn of_host() -> Cpu {
    #[cfg(target_arch = "x86_64")]
    return plurix_companion::CpuFeatures::of_host().into_names();
    #[cfg(not(target_arch = "x86_64"))]
    Cpu::new()
}

/// Returns the index of the first CPU from which a program can move to the most others.
pub(crate) fn most_portable(cpus: &[&Cpu]) -> usize {
    let targets = |index: usize| cpus.iter().filter(|it| it.is_superset(cpus[index])).count();
    let best = (0..cpus.len()).min_by_key(|it| Reverse(targets(*it)));
    best.unwrap_or(0)
}

/// Lists the extensions of `origin` that `target` lacks, if there are any.
pub(crate) fn missing(origin: &Cpu, target: &Cpu) -> Option<String> {
    let names = Vec::from_iter(origin.difference(target).map(String::as_str));
    (!names.is_empty()).then(|| names.join(", "))
}

impl Job {
    /// Makes the program start on the host from whose CPU it can move to the most other hosts. A
    /// program selects its instructions at startup, so it can move only to CPUs with all extensions
    /// of the first. `cpus` has one entry per host. Returns a warning if some hosts cannot take
    /// over.
    pub(crate) fn start_on_portable_cpu(&mut self, cpus: &[&Cpu]) -> Option<String> {
        let start_host = most_portable(cpus);
        if cpus.iter().all(|it| *it == cpus[start_host]) {
            return None;
        }
        self.start_on(start_host);
        self.takeover_warning(cpus, start_host)
    }

    /// Puts the first station on `start_host`, and has the program start on that station.
    fn start_on(&mut self, start_host: usize) {
        // `homes` has the host of each station. A swap preserves the number of stations per host.
        match self.homes.iter().position(|it| *it == start_host) {
            Some(station) => self.homes.swap(0, station),
            None => self.homes[0] = start_host,
        }
        let arguments = &mut self.settings.station_arguments;
        arguments.push("--prefer-first-station".into());
    }

    /// Returns a warning that lists the hosts that cannot take over the program, because their
    /// `cpus` lack extensions of `start_host`. Returns `None` if all hosts can take over.
    fn takeover_warning(&self, cpus: &[&Cpu], start_host: usize) -> Option<String> {
        let describe = |(host, cpu): (_, &&Cpu)| {
            let extensions = missing(cpus[start_host], cpu)?;
            Some(format!("{host} lacks {extensions}"))
        };
        let lacking = Vec::from_iter(self.hosts.iter().zip(cpus).filter_map(describe));
        if lacking.is_empty() {
            return None;
        }
        let other_hosts = cpus.len() - 1;
        let subject = if lacking.len() == other_hosts {
            "no other host"
        } else {
            "not every host"
        };
        Some(format!(
            "{subject} can take over the program from {}, because the CPUs differ ({}); use hosts \
             of one CPU family",
            self.hosts[start_host],
            lacking.join("; ")
        ))
    }
}

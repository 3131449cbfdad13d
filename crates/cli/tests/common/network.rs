//! Test hosts: network namespaces on a bridge, with TLS keys and silent faults.
//!
//! ```text
//!  host 0: 10.78.0.1 (uplink) ── port0 ─┐
//!  host 1: 10.78.0.2 (uplink) ── port1 ─┼─ bridge: 10.78.0.254, in the `switch` namespace
//!  host 2: 10.78.0.3 (uplink) ── port2 ─┘
//! ```
//!
//! All namespaces are anonymous and private to the test, so tests can run concurrently with the
//! same addresses and ports. Each host has its own `/tmp`, `/run` and `/dev/shm`, and shares all
//! other files, including the [`Scratch`] directories. Dropping the network kills every process in
//! it, including daemons.

use std::fs;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use plurix_netns::Lan;
use rustix::process::{Pid, Signal, kill_process};

use super::namespace::Namespace;
use super::{
    PLURIX, Scratch, TestPath, WAIT_TIMEOUT, all_processes, issue_machine_keys, json, wait_until,
};

const SWITCH_IP: &str = "10.78.0.254";

/// A MAC address that no host has. Frames sent to it vanish without an error at the sender.
const UNUSED_MAC: &str = "02:00:00:00:00:01";

/// A script that mounts the host-local directories from `$0`, keeps the directories `$1` to `$3`
/// visible, and executes its other arguments.
const ENTER_HOST: &str = r#"
    mkdir -p -m 1777 "$0/tmp" "$0/dev/shm"; mkdir -p -m 755 "$0/run/sshd"
    for shared in "$1" "$2" "$3"; do
        case $shared in /tmp/* | /run/* | /dev/shm/*)
            mkdir -p "$0$shared"; mount -n --bind "$shared" "$0$shared"
        esac
    done
    (cd "$0"; for own in /tmp /run /dev/shm; do mount -nc --rbind ".$own" $own; done)
    cd "$PWD"; unset OLDPWD; shift 3; exec "$@"
"#;

/// Hosts on one bridge. Host numbers start at 0.
pub(crate) struct Network {
    hosts: Vec<Host>,
    switch: Host,
    dir: Scratch,
}

/// A network namespace with an address on the bridge, and a certificate for that address.
pub(crate) struct Host {
    namespace: Namespace,
    /// Holds the contents of the host-local directories.
    disk: TestPath,
    /// The IPv4 address, such as `10.78.0.1`.
    pub(crate) ip: String,
    /// The directory to pass to `--keys`.
    pub(crate) keys: TestPath,
}

impl Network {
    /// Creates `count` hosts. Reports a skip and returns `None` if namespaces or bridges are not
    /// available.
    pub(crate) fn new(count: usize) -> Option<Self> {
        let lan = plurix_skip::or_skip("namespaces", Lan::new(count, None))?;
        let dir = Scratch::new();
        let authority = dir.join("authority");
        json(&format!("cluster keys init {authority} --json"));
        let host = |namespace, name: &str, ip: String| Host {
            namespace: Namespace(namespace),
            disk: dir.join(format!("disk-of-{name}")),
            keys: issue_machine_keys(&authority, name, &format!("--host {ip}")),
            ip,
        };
        let hosts = (0..).zip(lan.hosts).map(|(number, namespace)| {
            let ip = Lan::address(number).to_string();
            host(namespace, &format!("host-{number}"), ip)
        });
        let hosts = hosts.collect();
        let switch = host(lan.switch, "switch", SWITCH_IP.to_owned());
        switch.ip("link set lo up");
        switch.ip(&format!("addr add {SWITCH_IP}/24 dev bridge0"));
        Some(Self { hosts, switch, dir })
    }

    pub(crate) fn host(&self, number: usize) -> &Host {
        &self.hosts[number]
    }

    pub(crate) fn hosts(&self) -> &[Host] {
        &self.hosts
    }

    /// The namespace of the bridge itself: a place for clients that reach every attached host.
    pub(crate) fn switch(&self) -> &Host {
        &self.switch
    }

    /// A temporary directory that all hosts see. It holds the certificate authority in `authority`.
    pub(crate) fn dir(&self) -> &TestPath {
        &self.dir
    }

    /// Crashes a host silently: no FIN or RST reaches its peers. [`attach`](Self::attach) brings
    /// the host back, without processes.
    pub(crate) fn crash(&self, number: usize) {
        self.detach(number);
        self.host(number).kill_all();
    }

    /// Disconnects a host from the bridge. Its link keeps its carrier, so the host sees no error.
    pub(crate) fn detach(&self, number: usize) {
        self.switch.ip(&format!("link set port{number} nomaster"));
    }

    /// Reverses [`detach`](Self::detach).
    pub(crate) fn attach(&self, number: usize) {
        self.switch
            .ip(&format!("link set port{number} master bridge0"));
    }

    /// Silently drops the IP packets that `from` sends to `to`. The other direction still works.
    pub(crate) fn block(&self, from: usize, to: usize) {
        // Map the destination to an unused MAC address. A blackhole route or an output filter would
        // give the sender an immediate error.
        let ip = &self.host(to).ip;
        let entry = format!("{ip} lladdr {UNUSED_MAC} nud permanent dev uplink");
        self.host(from).ip(&format!("neigh replace {entry}"));
    }

    /// Reverses [`block`](Self::block).
    pub(crate) fn unblock(&self, from: usize, to: usize) {
        let ip = &self.host(to).ip;
        self.host(from).ip(&format!("neigh del {ip} dev uplink"));
    }

    /// Silently drops all packets between two hosts. Both still reach every other host.
    pub(crate) fn partition(&self, one: usize, other: usize) {
        self.block(one, other);
        self.block(other, one);
    }

    /// Limits a host's link to `megabits` per second in each direction, with a 100 ms queue.
    /// Reports a skip and returns `None` if the kernel has no token bucket filter.
    pub(crate) fn limit_rate(&self, number: usize, megabits: u32) -> Option<()> {
        let port = format!("port{number}");
        for (end, device) in [(&self.switch, port.as_str()), (self.host(number), "uplink")] {
            let limit = format!(
                "qdisc replace dev {device} root tbf rate {megabits}mbit burst 128k latency 100ms"
            );
            plurix_skip::or_skip("tbf", end.namespace.try_run("tc", &limit))?;
        }
        Some(())
    }
}

impl Host {
    /// A command that runs `program` on this host. `arguments` are separated by spaces.
    pub(crate) fn command(&self, program: &str, arguments: &str) -> Command {
        let repository = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2);
        let mut command = self.namespace.command("unshare", "--mount sh -ec");
        command.arg(ENTER_HOST).arg(&self.disk).arg(Scratch::base());
        command.args([repository, Path::new(PLURIX).parent()].map(Option::unwrap));
        command.arg(program).args(arguments.split_whitespace());
        command
    }

    /// A command that runs `plurix` on this host, without keys.
    pub(crate) fn plurix(&self, arguments: &str) -> Command {
        self.command(PLURIX, arguments)
    }

    /// A command that runs `plurix` on this host, with the host's keys in `PLURIX_KEYS`.
    pub(crate) fn plurix_with_keys(&self, arguments: &str) -> Command {
        let mut command = self.plurix(arguments);
        command.env("PLURIX_KEYS", &self.keys);
        command
    }

    /// Moves the calling thread into this host's network namespace.
    pub(crate) fn enter(&self) {
        let namespace = fs::File::open(namespace_of(self.namespace.holder())).unwrap();
        rustix::thread::move_into_link_name_space(namespace.as_fd(), None).unwrap();
    }

    /// The processes on this host, however they were started. Zombies are not included.
    pub(crate) fn processes(&self) -> Vec<Pid> {
        let inode = |pid| fs::metadata(namespace_of(pid)).map(|file| file.ino()).ok();
        let holder = self.namespace.holder();
        let Some(own) = inode(holder) else {
            return Vec::new();
        };
        let is_own = |pid: &Pid| *pid != holder && inode(*pid) == Some(own);
        all_processes().filter(is_own).collect()
    }

    /// Stops all processes with SIGSTOP. The host's kernel still answers and acknowledges packets.
    pub(crate) fn pause(&self) {
        // Repeat until the process list is stable, because a process may fork before it is stopped.
        let mut stopped = Vec::new();
        wait_until("all processes to stop", || {
            let before = std::mem::replace(&mut stopped, self.signal_all(Signal::STOP));
            before == stopped
        });
    }

    /// Reverses [`pause`](Self::pause).
    pub(crate) fn resume(&self) {
        self.signal_all(Signal::CONT);
    }

    /// Kills all processes and waits for them to exit. Unless the host is detached, its kernel
    /// closes their connections.
    pub(crate) fn kill_all(&self) {
        // Stop all processes first, so that none reacts to the exit of another.
        self.signal_all(Signal::STOP);
        let start = Instant::now();
        // This runs in `drop`, so it gives up without a panic.
        while !self.signal_all(Signal::KILL).is_empty() && start.elapsed() < WAIT_TIMEOUT {
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    fn signal_all(&self, signal: Signal) -> Vec<Pid> {
        let processes = self.processes();
        for pid in &processes {
            // The process may have exited since it was listed.
            let _ = kill_process(*pid, signal);
        }
        processes
    }

    fn ip(&self, arguments: &str) {
        self.namespace.run("ip", arguments);
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.kill_all();
    }
}

fn namespace_of(pid: Pid) -> PathBuf {
    format!("/proc/{}/ns/net", pid.as_raw_nonzero()).into()
}

//! Hosts with one core each, which are network namespaces on this machine.

use std::fmt::Write as _;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Error, Result};
use plurix_netns::Lan;
use rustix::process::{Pid, Signal, kill_process};

/// Number of hosts that run threads.
pub(super) const STATIONS: usize = 2;

/// [`STATIONS`] hosts and a spare one, which has the same core as the last of the others.
pub(super) struct Hosts {
    lan: Lan,
    /// The substitute for `ssh`.
    remote_shell: PathBuf,
}

impl Hosts {
    /// Creates the hosts, and their remote shell in `directory`.
    pub(super) fn new(directory: &Path) -> Result<Self> {
        let lan = Lan::new(STATIONS + 1, None).map_err(Error::msg)?;
        // The launcher runs on the switch.
        let launcher = Lan::address(Lan::HOSTS_MAX);
        let commands = [
            format!("addr add {launcher}/24 dev bridge0"),
            "link set lo up".to_owned(),
        ];
        for arguments in commands {
            lan.switch.run("ip", &arguments).map_err(Error::msg)?;
        }

        let mut script = "#!/bin/sh\ncase $1 in\n".to_owned();
        for (number, host) in lan.hosts.iter().enumerate() {
            let (address, cpu) = (Lan::address(number), number.min(STATIONS - 1));
            writeln!(script, "{address}) pid={} cpu={cpu} ;;", host.pid())?;
        }
        script += "esac\nshift\nexec nsenter --net --target $pid taskset -c $cpu setsid \"$@\"\n";
        let remote_shell = directory.join("ssh");
        fs::write(&remote_shell, script)?;
        fs::set_permissions(&remote_shell, fs::Permissions::from_mode(0o755))?;
        Ok(Self { lan, remote_shell })
    }

    /// Returns `plurix run` on the first `count` hosts, without a program.
    pub(super) fn command(&self, plurix: &Path, count: usize) -> Command {
        let addresses = Vec::from_iter((0..count).map(|it| Lan::address(it).to_string()));
        let mut command = self.lan.switch.command(plurix);
        command.args(["run", "--dir", "../job", "--hosts", &addresses.join(",")]);
        command.args(["--stations", &STATIONS.to_string(), "--ssh"]);
        command.arg(&self.remote_shell);
        command
    }

    /// Ends host `number` like a loss of power: its peers receive nothing, not even a reset.
    pub(super) fn power_off(&self, number: usize) -> Result<()> {
        let unplug = format!("link set port{number} nomaster");
        self.lan.switch.run("ip", &unplug).map_err(Error::msg)?;

        let network_of = |pid: u32| fs::read_link(format!("/proc/{pid}/ns/net")).ok();
        let holder = self.lan.hosts[number].pid();
        let network = network_of(holder);
        for entry in fs::read_dir("/proc")?.flatten() {
            if let Some(pid) = entry.file_name().to_str().and_then(|it| it.parse().ok())
                && pid != holder
                && network_of(pid) == network
                && let Some(pid) = Pid::from_raw(pid as i32)
            {
                // The process may have exited with its parent.
                let _ = kill_process(pid, Signal::KILL);
            }
        }
        Ok(())
    }
}

//! Four hosts in network namespaces, each with a real `sshd`.

use std::fs;
use std::process::{Command, Stdio};

use plurix_skip::{require_program, skip};

use super::{JACOBI, assert_clean, path_with, script, start_long_job};
use crate::common::network::{Host, Network};
use crate::common::{
    KillOnDrop, Logged, PLURIX, TestPath, assert_succeeds, require_root, wait_until, write_file,
};

pub(super) const HOSTS: usize = 4;
const SSHD: &str = "/usr/sbin/sshd";

/// Hosts that `ssh` knows as `node0` to `node3`. These names do not resolve.
pub(crate) struct Cluster {
    pub(crate) network: Network,
    daemons: Vec<KillOnDrop>,
}

impl Cluster {
    /// Starts the hosts. On host `bare`, the `plurix` executable is hidden. Returns `None` after
    /// reporting a skip.
    pub(crate) fn start(bare: Option<usize>) -> Option<Self> {
        require_root("sshd needs root for privilege separation").then_some(())?;
        if !fs::exists(SSHD).unwrap() {
            skip("sshd", format_args!("{SSHD} does not exist"));
            return None;
        }
        require_program("ssh", &["-V"]).then_some(())?;
        let mut cluster = Self {
            network: Network::new(HOSTS)?,
            daemons: Vec::new(),
        };
        let dir = cluster.network.dir().to_owned();
        let key = dir.join("key").to_string();
        let mut keygen = Command::new("ssh-keygen");
        assert_succeeds(keygen.args(["-q", "-t", "ed25519", "-N", "", "-f", &key]));
        let mut aliases = String::new();
        for (number, host) in cluster.network.hosts().iter().enumerate() {
            let (tmp, pid_file) = (cluster.tmp(number), dir.join(format!("sshd{number}.pid")));
            fs::create_dir(&tmp).unwrap();
            // Override `HOME` to skip the user's login scripts, which may be slow or not survive a
            // crash.
            let config = format!(
                "HostKey {key}\nAuthorizedKeysFile {key}.pub\nStrictModes no\nPidFile {pid_file}\n\
                 SetEnv HOME={dir} TMPDIR={tmp}\n"
            );
            let config = write_file(&dir, &format!("sshd{number}.conf"), config.as_bytes());
            let mut start = format!("exec {SSHD} -D -f {config}");
            if bare == Some(number) {
                start = format!("mount --bind /dev/null '{PLURIX}' && {start}");
            }
            let mut command = host.command("sh", "-c");
            let daemon = command.arg(start).stdout(Stdio::null()).spawn();
            cluster.daemons.push(KillOnDrop(daemon.unwrap()));
            wait_until("sshd", || pid_file.exists());
            aliases += &format!("Host node{number}\nHostName {}\n", host.ip);
        }
        let config = format!(
            "IdentityFile {key}\nStrictHostKeyChecking no\nUserKnownHostsFile /dev/null\n\
             LogLevel ERROR\n{aliases}"
        );
        let config = write_file(&dir, "ssh.conf", config.as_bytes());
        let ssh = format!("PATH=${{PATH#*:}} exec ssh -F {config} \"$@\"");
        script(&dir, "ssh", &ssh);
        Some(cluster)
    }

    /// Makes all logins run as `user`. Returns a shell of that user which can reach the hosts, and
    /// takes a script as its argument.
    pub(crate) fn unprivileged_shell(&self, user: u32) -> Command {
        let dir = self.network.dir();
        let shell = format!("--reuid {user} --regid {user} --clear-groups sh -c");
        let prepare = format!(
            r#"chown {user} key tmp?; chmod 755 . ssh; sed -i '1i User root' ssh.conf
            sed -i 's/^/command="exec setpriv {shell} \\"$SSH_ORIGINAL_COMMAND\\"" /' key.pub"#
        );
        assert_succeeds(Command::new("sh").args(["-ec", &prepare]).current_dir(dir));
        let mut command = self.network.switch().command("setpriv", &shell);
        command.env("PATH", path_with(dir));
        command
    }

    /// Runs `script` as root in the mount namespace that the logins of each host share.
    pub(crate) fn run_on_hosts(&self, script: &str) {
        for number in 0..HOSTS {
            let pid_file = self.network.dir().join(format!("sshd{number}.pid"));
            let pid = fs::read_to_string(&*pid_file).unwrap();
            let arguments = ["--mount", "--target", pid.trim(), "sh", "-ec", script];
            assert_succeeds(Command::new("nsenter").args(arguments));
        }
    }

    /// The temporary directory of a host.
    pub(super) fn tmp(&self, number: usize) -> TestPath {
        self.network.dir().join(format!("tmp{number}"))
    }

    /// Starts `plurix run` for all hosts on the machine `from`.
    pub(super) fn run(&self, from: &Host, arguments: &str) -> Logged {
        let hosts = "node0,root@node1,node2,node3";
        Logged::spawn(self.command(from, &format!("demo --hosts {hosts} {arguments}")))
    }

    /// Returns a `plurix` command for the machine `from` that can reach the hosts with `ssh`.
    pub(crate) fn command(&self, from: &Host, arguments: &str) -> Command {
        let mut command = from.plurix(arguments);
        let dir = self.network.dir();
        command.current_dir(dir).env("PATH", path_with(dir));
        command.env("TMPDIR", dir);
        command
    }
}

#[test]
#[ignore = "slow"]
fn slow_station_is_moved_off_partitioned_host() {
    let mut log = String::new();
    // Retry, because the job can finish before the partition is detected if the two partitioned
    // stations exchange no pages.
    for _ in 0..5 {
        let Some(cluster) = Cluster::start(None) else {
            return;
        };
        let switch = cluster.network.switch();
        let (mut run, _) = start_long_job(|line| cluster.run(switch, line));
        cluster.network.partition(2, 3);
        run.summary();
        log = run.log();
        if log.contains("moving the stations") {
            return;
        }
    }
    panic!("no station was moved: {log}");
}

#[test]
fn a_job_runs_over_ssh_and_leaves_nothing_behind() {
    let Some(cluster) = Cluster::start(Some(1)) else {
        return;
    };
    // Give every host the same unroutable address, as a container bridge does. The launcher must
    // not choose it.
    for host in cluster.network.hosts() {
        assert_succeeds(&mut host.command("ip", "addr add 10.1.0.1/16 dev lo"));
    }
    let mut run = cluster.run(cluster.network.switch(), &format!("{JACOBI} 50"));
    assert_eq!(run.summary()["stations"], HOSTS);
    assert!(!run.log().contains("without host"), "{}", run.log());
    for (number, host) in cluster.network.hosts().iter().enumerate() {
        assert_clean(&cluster.tmp(number));
        wait_until("the end of the sessions", || host.processes().len() == 1);
    }
}

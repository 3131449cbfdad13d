//! What an agent's host provides to the members, and the command lines that follow from it.
//!
//! A *member* is a station or a page server. A *store-only* page server holds shards (pieces) of
//! checkpoints, but not the heap. The *agent* starts the members on its host. It runs in a daemon
//! on each of several hosts, or in `plurix run` itself for a *local* job, whose members may be in
//! network namespaces that emulate a network. A job is *committed* once its cluster has fully
//! started. Its *layout* lists its hosts and page servers.

use std::ffi::OsString;
use std::fs::File;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;

use plurix::TemporaryDir;
use plurix::net::{Address, Credentials};

use super::server_dirs;
use crate::cluster::Cluster;
use crate::decisions::StartMode;
use crate::error::{Context, Result};
use crate::hosts::addresses::local_addresses;
use crate::job::keys::temporary_dir;
use crate::job::{Job, Server};
use crate::member::MemberId;

/// The files and the network that the members on one host use.
pub(crate) struct Site {
    pub(crate) executable: PathBuf,
    /// The data directory.
    pub(crate) dir: PathBuf,
    pub(crate) cluster: Cluster,
    /// The arguments that give the members their credentials.
    pub(crate) credential_arguments: Vec<OsString>,
    /// On an emulated network, the command that runs the executable for each member number.
    pub(crate) namespace_wrappers: Vec<Command>,
    /// Holds the links to the executable and the keys, and the heap if the job has no directory.
    pub(crate) _runtime: Option<(TemporaryDir, Vec<File>)>,
}

impl Site {
    /// Prepares what the processes of `job` need on one of several hosts: a temporary directory
    /// with links to the executable and to the job's TLS keys, and the data directory.
    pub(crate) fn of_daemon(job: &Job) -> Result<Self> {
        let runtime = temporary_dir()?;
        // `pinned_path` leads to the directory even if another user renames it.
        let [executable, keys] = ["plurix", "keys"].map(|it| runtime.pinned_path().join(it));
        // Start the processes through `/proc`, because the daemon's executable may be an unlinked
        // copy, or be replaced during a long job.
        symlink(format!("/proc/{}/exe", std::process::id()), &executable)?;

        // `expose` fills `keys` with links to in-memory files, so that no key is written to disk.
        let has_initial_layout = job.revision == 0;
        let key_files = if has_initial_layout {
            job.keys.expose(&keys)?
        } else {
            // The job's layout has changed since its start, so this host may have been added later
            // and be missing from the job's certificate. Issue one for this host's addresses.
            let addresses = local_addresses().iter().map(ToString::to_string).collect();
            job.keys.reissue(addresses)?.expose(&keys)?
        };
        let credentials = Credentials::from_dir(&keys).context("cannot load the job's keys")?;

        Ok(Self {
            executable,
            // A job without `--dir` keeps its data in the temporary directory.
            dir: (job.dir.as_ref()).map_or_else(|| runtime.heap(), PathBuf::from),
            cluster: Cluster::new(job.address(), credentials),
            credential_arguments: vec!["--keys".into(), keys.into()],
            namespace_wrappers: Vec::new(),
            // The links work only while the directory exists and the key files are open.
            _runtime: Some((runtime, key_files)),
        })
    }

    pub(super) fn dir_of(&self, server: &Server) -> PathBuf {
        self.dir.join(&server.name).components().collect()
    }

    /// Records where a local standalone page server listens, because the OS may have chosen its
    /// port. A Unix socket precedes the port among its `addresses`.
    pub(super) fn learn_server_address(&self, job: &Job, member: MemberId, addresses: &[String]) {
        let is_standalone =
            job.is_local && member == MemberId::Server(0) && self.namespace_wrappers.is_empty();
        if is_standalone && let Some(Ok(address)) = addresses.last().map(|it| it.parse()) {
            self.cluster.learn(address);
        }
    }

    /// Builds the `plurix` command line for `member`, which is a page server or a station. For a
    /// page server, first moves the checkpoint shards that it takes over into its directory.
    pub(super) fn command(&self, job: &Job, member: MemberId, mode: StartMode) -> Result<Command> {
        let (mut command, join_address) = self.base_command(job, member);
        if let Some(server) = job.server(member) {
            server_dirs::inherit_shards(&self.dir, server)?;
            command.arg("page-server");
            command.arg("--dir").arg(self.dir_of(server));
            add_user_arguments(&mut command, job, mode);
            if job.stores.contains(server) {
                add_store_only_arguments(&mut command, server, &join_address);
            } else {
                self.add_network_arguments(&mut command, job, server, mode);
                add_restore_and_backup_arguments(&mut command, job, server);
            }
        } else {
            command.arg("station");
            add_station_arguments(&mut command, job, member, &join_address);
        }
        command.arg("--json").args(&self.credential_arguments);
        Ok(command)
    }

    /// Returns the command that runs the `plurix` executable for `member`, and the address at which
    /// that process reaches the page servers.
    fn base_command(&self, job: &Job, member: MemberId) -> (Command, Address) {
        let Some(wrapper) = self.namespace_wrappers.get(member.number() as usize) else {
            return (Command::new(&self.executable), self.cluster.address());
        };
        // On an emulated network, a wrapper runs the executable in the member's network namespace,
        // from where the page server is reached at its emulated address.
        let mut wrapped = Command::new(wrapper.get_program());
        wrapped.args(wrapper.get_args());
        (wrapped, job.address())
    }

    /// Adds the listen addresses and Raft peers of `server`, a page server that stores the heap.
    /// In the `Seeding` mode, the server runs alone once, with the data from which the job resumes.
    /// `--force-new-cluster` makes it forget the peers that an earlier run has stored in that data.
    fn add_network_arguments(
        &self,
        command: &mut Command,
        job: &Job,
        server: &Server,
        mode: StartMode,
    ) {
        let listen = format!("--listen={}", server.address);
        let peers = job.address();
        // `peers` has the voting page servers, and is `Address::Any` only if there are several.
        let is_replicated = matches!(peers, Address::Any(_));
        if mode == StartMode::Seeding {
            // No station may connect to this short-lived server, so it listens on a separate
            // socket.
            command.arg(format!("--listen=unix:@plurix-seed-{:x}", job.id));
            command.arg("--force-new-cluster");
        } else if is_replicated {
            command.arg(listen).arg(format!("--peers={peers}"));
        } else if job.is_local {
            // The only page server of a local run. On an emulated network, it needs a second
            // address for the members in the other namespaces.
            command.arg(format!("--listen={}", self.cluster.address()));
            if !self.namespace_wrappers.is_empty() {
                command.arg(listen);
            }
        } else {
            // The only page server of a run on several hosts. Its data may come from a replicated
            // cluster, whose peers it must forget.
            command.arg(listen).arg("--force-new-cluster");
        }
    }
}

fn add_station_arguments(
    command: &mut Command,
    job: &Job,
    member: MemberId,
    join_address: &Address,
) {
    command.arg(format!("--station={}", member.number()));
    command.arg(format!("--join={join_address}"));
    command.args(&job.settings.station_arguments);
    // A resumed job's station waits until the launcher has written this id to the heap.
    if let Some(resumption) = job.resumption() {
        command.arg(format!("--resume-id={}", resumption.id));
    }
}

fn add_store_only_arguments(command: &mut Command, server: &Server, join_address: &Address) {
    command.arg(format!("--listen={}", server.address));
    command.arg("--store-only");
    command.arg(format!("--join={join_address}"));
}

/// Adds the user's general page server options to `command`. A seeding server runs standalone and
/// would reject the replicated levels of durability, so `--durability` is omitted in that `mode`.
fn add_user_arguments(command: &mut Command, job: &Job, mode: StartMode) {
    for argument in &job.settings.server_arguments {
        let is_durability = argument.as_encoded_bytes().starts_with(b"--durability=");
        if mode == StartMode::Normal || !is_durability {
            command.arg(argument);
        }
    }
}

/// Adds the user's options for restores and backups to the `command` of the page server `server`.
fn add_restore_and_backup_arguments(command: &mut Command, job: &Job, server: &Server) {
    // Only the initial start may roll the heap back. A restart must keep the job's progress.
    let is_initial_start = !job.is_committed;
    if is_initial_start {
        command.args(&job.settings.restore_arguments);
    }
    // Replicas count from 1, and each gets its own backup location. A standalone server is 0.
    if let Some((location, arguments)) = &job.settings.backup {
        command.args(arguments).arg(match server.member.number() {
            0 => format!("--backup-to={location}"),
            number => format!("--backup-to={location}/server-{number}"),
        });
    }
}

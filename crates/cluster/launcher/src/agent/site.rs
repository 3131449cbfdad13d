//! What an agent's host provides to the members, and the command lines that follow from it.

use std::ffi::OsString;
use std::fs::File;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;

use plurix::TemporaryDir;
use plurix::net::{Address, Credentials};

use super::server_dirs;
use crate::cluster::Cluster;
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
    pub(crate) security: Vec<OsString>,
    /// On an emulated network, the command that runs the executable for each member number.
    pub(crate) emulated: Vec<Command>,
    /// Holds the links to the executable and the keys, and the heap if the job has no directory.
    pub(crate) _runtime: Option<(TemporaryDir, Vec<File>)>,
}

impl Site {
    /// Prepares one of several hosts for `job`.
    pub(crate) fn of_daemon(job: &Job) -> Result<Self> {
        let runtime = temporary_dir()?;
        let [executable, keys] = ["plurix", "keys"].map(|it| runtime.pinned_path().join(it));
        // The daemon's executable may be an unlinked copy, or be replaced during a long job.
        symlink(format!("/proc/{}/exe", std::process::id()), &executable)?;
        let key_files = if job.revision == 0 {
            job.keys.expose(&keys)?
        } else {
            // The job's certificate may not name this host.
            let addresses = local_addresses().iter().map(ToString::to_string).collect();
            job.keys.reissue(addresses)?.expose(&keys)?
        };
        let credentials = Credentials::from_dir(&keys).context("cannot load the job's keys")?;
        Ok(Self {
            executable,
            dir: (job.dir.as_ref()).map_or_else(|| runtime.heap(), PathBuf::from),
            cluster: Cluster::new(job.address(), credentials),
            security: vec!["--keys".into(), keys.into()],
            emulated: Vec::new(),
            _runtime: Some((runtime, key_files)),
        })
    }

    pub(super) fn dir_of(&self, server: &Server) -> PathBuf {
        self.dir.join(&server.name).components().collect()
    }

    /// Records where a local standalone page server listens, because the OS may have chosen its
    /// port. A Unix socket precedes the port among its `addresses`.
    pub(super) fn on_ready(&self, job: &Job, member: MemberId, addresses: &[String]) {
        let is_standalone =
            job.is_local && member == MemberId::Server(0) && self.emulated.is_empty();
        if is_standalone && let Some(Ok(address)) = addresses.last().map(|it| it.parse()) {
            self.cluster.learn(address);
        }
    }

    /// Returns the command that starts `member`. First moves the shards that a page server inherits
    /// into its directory. A page server that `is_seeding` runs standalone.
    pub(super) fn command(&self, job: &Job, member: MemberId, is_seeding: bool) -> Result<Command> {
        let mut command = Command::new(&self.executable);
        let mut join = self.cluster.address();
        if let Some(wrapper) = self.emulated.get(member.number() as usize) {
            command = Command::new(wrapper.get_program());
            join = job.address();
            command.args(wrapper.get_args());
        }
        if let Some(server) = job.server(member) {
            server_dirs::inherit_shards(&self.dir, server)?;
            command.arg("page-server");
            command.arg("--dir").arg(self.dir_of(server));
            // A standalone server rejects the replicated levels of durability.
            let is_durability = |it: &OsString| it.as_encoded_bytes().starts_with(b"--durability=");
            let arguments = job.settings.server_arguments.iter();
            command.args(arguments.filter(|it| !is_seeding || !is_durability(it)));
            if job.stores.contains(server) {
                command.arg(format!("--listen={}", server.address));
                command.arg("--store-only").arg(format!("--join={join}"));
            } else {
                self.add_voter_arguments(&mut command, job, server, is_seeding);
            }
        } else {
            command.arg("station");
            command.arg(format!("--station={}", member.number()));
            command.arg(format!("--join={join}"));
            command.args(&job.settings.station_arguments);
            command.args(job.resumption().map(|it| format!("--resume-id={}", it.id)));
        }
        command.arg("--json").args(&self.security);
        Ok(command)
    }

    /// Adds the addresses of a voting page server, and its options for restores and backups.
    fn add_voter_arguments(
        &self,
        command: &mut Command,
        job: &Job,
        server: &Server,
        is_seeding: bool,
    ) {
        let listen = format!("--listen={}", server.address);
        let peers = job.address();
        if is_seeding {
            // The server only has to forget its earlier peers, so no member may connect to it.
            command.arg(format!("--listen=unix:@plurix-seed-{:x}", job.id));
            command.arg("--force-new-cluster");
        } else if matches!(peers, Address::Any(_)) {
            command.arg(listen).arg(format!("--peers={peers}"));
        } else if job.is_local {
            command.arg(format!("--listen={}", self.cluster.address()));
            if !self.emulated.is_empty() {
                command.arg(listen);
            }
        } else {
            // The only page server may resume from a replica of a larger cluster.
            command.arg(listen).arg("--force-new-cluster");
        }
        if !job.is_committed {
            command.args(&job.settings.restore_arguments);
        }
        if let Some((location, arguments)) = &job.settings.backup {
            command.args(arguments).arg(match server.member.number() {
                0 => format!("--backup-to={location}"),
                number => format!("--backup-to={location}/server-{number}"),
            });
        }
    }
}

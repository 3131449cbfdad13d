//! A job in a real directory, whose calls go through the recorder.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::iter::empty;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use tempfile::TempDir;

use super::calls::{ATTRIBUTE, Call};
use super::log::Log;
use crate::location::has_name_prefix;
use crate::{
    BACKUP_PREFIX, Caller, Checkpoint, Files, GrantTable, History, Host as _, LoadPages, Lock,
    Outcome, Policy, Recorder, Result, Root, Snapshot, procfs,
};

/// What the kernel permits a thread.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Rights {
    #[default]
    Same,
    /// The thread is in a container, with a writable bind mount of the job's directory.
    Container,
    /// That mount is read-only.
    ReadOnly,
}

struct Thread<'a> {
    rights: Rights,
    execute: Option<&'a mut dyn FnMut() -> i64>,
}

impl Caller for Thread<'_> {
    fn execute(&mut self) -> Option<i64> {
        Some(self.execute.take().expect("a call runs only once")())
    }

    fn locate(&mut self, file: &File) -> Vec<PathBuf> {
        vec![procfs::path_of(file).read_link().unwrap()]
    }

    fn has_same_rights(&mut self) -> bool {
        self.rights == Rights::Same
    }

    fn lock(&mut self) -> Option<Lock> {
        None
    }

    fn is_alone(&self) -> bool {
        true
    }
}

/// The visible state of an object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Object {
    mode: u32,
    /// The size and the checksum.
    contents: (usize, u32),
    first_name: PathBuf,
    attribute: Option<u8>,
    pub(super) modified: Option<SystemTime>,
}

pub(super) type Tree = BTreeMap<PathBuf, Object>;

/// Returns all entries at and below `top`, except for the hidden ones of Plurix.
pub(super) fn walk(top: &Path) -> Vec<PathBuf> {
    let mut paths = vec![top.to_owned()];
    if top.is_dir() && !top.is_symlink() {
        let entries = top.read_dir().unwrap().map(|it| it.unwrap().path());
        paths.extend(
            entries
                .filter(|it| !has_name_prefix(it, BACKUP_PREFIX))
                .flat_map(|it| walk(&it)),
        );
    }
    paths.sort();
    paths
}

pub(super) fn tree(top: &Path) -> Tree {
    let mut first_names = BTreeMap::new();
    let describe = |path: PathBuf| {
        let (metadata, name) = (
            path.symlink_metadata().unwrap(),
            path.strip_prefix(top).unwrap().to_owned(),
        );
        let bytes = match path.read_link() {
            Ok(target) => target.into_os_string().into_encoded_bytes(),
            Err(_) => fs::read(&path).unwrap_or_default(),
        };
        let mut value = [0_u8];
        let object = Object {
            mode: metadata.mode(),
            contents: (bytes.len(), crc32fast::hash(&bytes)),
            first_name: first_names
                .entry(metadata.ino())
                .or_insert(name.clone())
                .clone(),
            attribute: rustix::fs::lgetxattr(&path, ATTRIBUTE, &mut value)
                .ok()
                .map(|_| value[0]),
            modified: metadata.modified().ok(),
        };
        (name, object)
    };
    walk(top).into_iter().map(describe).collect()
}

/// Returns whether a file below `top` contains `bytes`.
pub(super) fn contains(top: &Path, bytes: &[u8]) -> bool {
    let mut files = walk(top).into_iter().filter_map(|it| fs::read(it).ok());
    files.any(|it| memchr::memmem::find(&it, bytes).is_some())
}

/// Returns a directory with the subdirectories `work`, `archive` and `state`.
pub(super) fn directory(size: usize) -> TempDir {
    let top = tempfile::tempdir_in("/dev/shm").unwrap();
    for name in ["work/d", "archive", "state"] {
        fs::create_dir_all(top.path().join(name)).unwrap();
    }
    let large = Vec::from_iter(1..=251).repeat(size / 251 + 1);
    for (name, bytes) in [
        ("a", &[1; 30][..]),
        ("b", b"old contents"),
        ("d/a", &large[..size]),
    ] {
        fs::write(top.path().join("work").join(name), bytes).unwrap();
    }
    top
}

pub(super) struct Job {
    pub(super) top: TempDir,
    pub(super) work: PathBuf,
    pub(super) log: Arc<Log>,
    pub(super) policy: Policy,
    pub(super) files: Option<Files>,
    pub(super) snapshot: Option<Snapshot>,
    pub(super) open: Option<File>,
    number: u64,
}

impl Job {
    /// Starts a job whose file `d/a` has `size` bytes.
    pub(super) fn start(size: usize) -> Self {
        let top = directory(size);
        let mut job = Self {
            work: top.path().join("work"),
            log: Arc::default(),
            policy: Policy {
                job_directory: Some(top.path().join("state").into()),
                ..Policy::default()
            },
            top,
            files: None,
            snapshot: None,
            open: None,
            number: crate::random(),
        };
        job.roll_back().unwrap();
        job
    }

    pub(super) fn root(&self) -> Root {
        let root = Root::open(&self.work, [self.work.metadata().unwrap().ino(); 2]).unwrap();
        root.with_history(History {
            job: self.number,
            log_end: self.log.state().entries.len() as u64,
        })
    }

    pub(super) fn recorder(&self) -> Arc<Recorder> {
        Arc::clone(&self.files.as_ref().unwrap().recorder)
    }

    /// Takes a lazy lease, as frequent calls would.
    pub(super) fn become_lazy(&self) {
        let journal = &self.recorder().journal;
        let lazy_since = journal.lease().and_then(|it| it.lazy_since);
        journal.renew_lease(lazy_since.or(Some(crate::stat::now())));
        journal.require_sync_before_next_change();
    }

    pub(super) fn call(&mut self, call: Call, rights: Rights) -> Result<()> {
        let Some(operation) = call.prepare(&self.work, self.open.as_ref()) else {
            if rights != Rights::ReadOnly && !call.needs_file() {
                let _ = call.execute(&self.work, &mut self.open);
            }
            return Ok(());
        };
        let recorder = self.recorder();
        let success = if let Call::Write(_, length, _) = call {
            length as i64
        } else {
            0
        };
        let mut execute = || match rights {
            Rights::ReadOnly => -i64::from(libc::EROFS),
            _ => call
                .execute(&self.work, &mut self.open)
                .map_or_else(|it| crate::operation::error_result(&it), |()| success),
        };
        let mut thread = Thread {
            rights,
            execute: Some(&mut execute),
        };
        match recorder.perform(&mut thread, &operation)? {
            Outcome::Proceed if thread.execute.is_some() => _ = thread.execute(),
            outcome => assert_ne!(outcome, Outcome::Retry),
        }
        Ok(())
    }

    pub(super) fn run(&mut self, calls: impl IntoIterator<Item = Call>) {
        calls
            .into_iter()
            .for_each(|it| self.call(it, Rights::Same).unwrap());
    }

    /// Captures a checkpoint and syncs its files.
    pub(super) fn capture(&mut self) -> Result<Snapshot> {
        let files = self.files.as_mut().unwrap();
        files.update_inventory(empty(), empty(), empty(), empty(), &|_| None);
        let (snapshot, mut unsynced) = files.checkpoint(empty(), None)?;
        // A careless caller would try again.
        unsynced
            .sync()
            .or_else(|_| unsynced.sync())
            .map(|()| snapshot)
    }

    /// Loses the shared memory, and the records that are not durable.
    pub(super) fn lose_host(&self) {
        GrantTable::remove(&self.root());
        self.log.lose_power();
    }

    pub(super) fn roll_back(&mut self) -> Result<()> {
        (self.files, self.open) = (None, None);
        let pages: &mut LoadPages<'_> = &mut |_, _| panic!("the rollback has lost a file");
        let checkpoint = self.snapshot.as_ref().map(|snapshot| Checkpoint {
            snapshot,
            open: &[],
            writable: &[],
            pages,
        });
        self.files = Some(Files::roll_back(
            self.root(),
            self.log.clone(),
            &self.policy,
            checkpoint,
            &[],
        )?);
        Ok(())
    }

    /// Ends the job, which must leave no hidden file.
    pub(super) fn clean_up(&self) {
        Files::clean_up(&self.root(), &mut |end| self.log.entry_before(end)).unwrap();
        let entries = walk(&self.work)
            .into_iter()
            .flat_map(fs::read_dir)
            .flatten();
        let hidden = entries
            .map(|it| it.unwrap().path())
            .filter(|it| has_name_prefix(it, BACKUP_PREFIX));
        assert_eq!(Vec::from_iter(hidden), [""; 0].map(PathBuf::from));
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        GrantTable::remove(&self.root());
    }
}

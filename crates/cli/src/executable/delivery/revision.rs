//! Stores the revision of a job's delivery record outside `--dir`, to recognize an older copy.
//!
//! The revision is stored twice, because NFS 3 has no extended attributes, and a home directory may
//! be read-only or local to a host.

use std::env;
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use plurix::envelope::Format;
use plurix::private;
use rustix::fs::{OFlags, XattrFlags, fgetxattr, fsetxattr};

const FORMAT: Format = Format::new("output revision", 2);
/// Age at which a file is removed from the state directory.
const RETENTION: Duration = Duration::from_secs(90 * 24 * 3600);

/// The places that have the revision of one job's output in one file.
#[derive(Debug)]
pub(super) struct RevisionStore {
    output: File,
    attribute: String,
    state_file: Option<PathBuf>,
}

impl RevisionStore {
    /// `output` is the file at `path`. The time at which the job was `submitted` identifies it.
    pub(super) fn new(output: File, path: &str, submitted: SystemTime) -> Self {
        let job = submitted.duration_since(UNIX_EPOCH).unwrap_or_default();
        let job = job.as_nanos();
        let path = crc32fast::hash(path.as_bytes());
        Self {
            output,
            attribute: format!("user.plurix.{job:x}"),
            state_file: prepare_directory().map(|it| it.join(format!("{job:x}-{path:x}"))),
        }
    }

    /// Returns the highest revision that can be read.
    pub(super) fn load(&self) -> Option<u64> {
        // A copy that cannot be read stays zero, and fails to decode.
        let mut attribute = [0; 64];
        let mut state = [0; 64];
        let _ = fgetxattr(&self.output, &self.attribute, &mut attribute);
        if let Some(path) = &self.state_file {
            let _ = private::open(path).and_then(|mut file| file.read(&mut state));
        }
        let copies = [attribute, state];
        let revisions = copies.iter().filter_map(|it| FORMAT.decode(it).ok());
        revisions.map(u64::from_le_bytes).max()
    }

    /// Stores `revision` wherever that is possible.
    pub(super) fn store(&self, revision: u64) {
        let bytes = FORMAT.wrap(&revision.to_le_bytes());
        let _ = fsetxattr(&self.output, &self.attribute, &bytes, XattrFlags::empty());
        if let Some(path) = &self.state_file {
            let file = private::open_with(path, OFlags::WRONLY | OFlags::CREATE);
            let _ = file.and_then(|mut it| it.write_all(&bytes));
        }
    }
}

/// Creates the state directory, and removes its expired files.
fn prepare_directory() -> Option<PathBuf> {
    let base = env::var_os("XDG_STATE_HOME").map(PathBuf::from);
    let base = base.filter(|it| it.is_absolute());
    let base = base.or_else(|| Some(env::home_dir()?.join(".local/state")))?;
    let directory = base.join("plurix/outputs");
    private::secure_dir(&directory).ok()?;
    let expire = |file: fs::DirEntry| match file.metadata()?.modified()?.elapsed() {
        Ok(age) if age > RETENTION => fs::remove_file(file.path()),
        _ => io::Result::Ok(()),
    };
    // The limit bounds the start-up time of a job array's tasks.
    for file in fs::read_dir(&directory).ok()?.take(32) {
        let _ = file.and_then(expire);
    }
    Some(directory)
}

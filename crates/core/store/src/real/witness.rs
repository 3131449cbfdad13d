//! The file `witness`, which holds the log position of a witness (a voting member that stores no
//! heap). The file is overwritten in place each time the witness acknowledges log records, so it is
//! kept small.
//!
//! ```text
//! offset  field       type
//!      0  PLURIXWI    u8 × 8
//!      8  version     u32
//!     12  crc32       u32
//!     16  cluster     u8 × 16
//!     32  boot        u8 × 16
//!     48  term        u64
//!     56  records     u64
//!     64  number      u64
//!     72  generation  u32
//!     76  synced      u8
//!     77  bytes       u32
//!     81  servers     u8 × bytes, followed by zeros
//! ```
//!
//! `servers` has the same encoding as in the WAL.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use plurix_sys::private;
use plurix_wire::message::replication::LogId;
use plurix_wire::server_membership::{HardState, Servers};
use plurix_wire::{ClusterId, CommitNumber, Generation, Term};
use rustix::fs::OFlags;

use super::directory::sync_parent;
use super::{READ_WRITE, RealDisk};
use crate::directory::lock;
use crate::disk::Disk as _;
use crate::error::OpenError;
use crate::fields::layout;
use crate::identity::BootId;
use crate::{hard_state, preamble};

const NAME: &str = "witness";
const MAGIC: &[u8; 8] = b"PLURIXWI";
const VERSION: u32 = 1;
/// File size, large enough for the longest server list.
const BYTES: usize = 12 << 10;
const SERVERS_OFFSET: usize = 81;

/// The log state that a witness has acknowledged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WitnessState {
    /// The cluster that the witness belongs to.
    pub cluster: ClusterId,
    /// End of the acknowledged log.
    pub position: LogId,
    /// Latest commit in the acknowledged log.
    pub number: CommitNumber,
    /// Generation at the end of the acknowledged log.
    pub generation: Generation,
    /// Page server membership at the end of the acknowledged log.
    pub servers: Servers,
}

struct OnDisk {
    cluster: ClusterId,
    boot: BootId,
    term: Term,
    records: u64,
    number: CommitNumber,
    generation: Generation,
    is_synced: bool,
    bytes: u32,
}

layout!(OnDisk {
    cluster,
    boot,
    term,
    records,
    number,
    generation,
    is_synced,
    bytes
});

/// The data directory of a witness, locked until dropped.
pub struct WitnessStore {
    disk: RealDisk,
    file: File,
    boot: BootId,
}

impl WitnessStore {
    /// Opens or creates the directory. Also returns the saved state, if any, and whether it is
    /// known to be current, which is the case if it was synced or written during this boot.
    pub fn open(
        dir: &Path,
        boot: BootId,
    ) -> Result<(Self, Option<(WitnessState, bool)>), OpenError> {
        let mut disk = RealDisk::new(dir);
        lock(&mut disk)?;
        let directory = disk.directory();
        let failed = |action, source| directory.file_error(action, NAME, source);
        let path = dir.join(NAME);
        let file = private::open_with(&path, READ_WRITE | OFlags::CREATE);
        let file = file.map_err(|error| failed("open", error))?;
        // Sync the directory entry now, because `save_state` syncs only the file's contents.
        sync_parent(&path).map_err(|error| failed("sync", error))?;
        let mut bytes = vec![0; BYTES];
        let found = match file.read_exact_at(&mut bytes, 0) {
            Ok(()) => decode(&bytes, boot),
            // The file is new, or was torn by a power failure.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => None,
            Err(error) => return Err(failed("read", error).into()),
        };
        Ok((Self { disk, file, boot }, found))
    }

    /// Loads the Raft hard state, if it has been saved.
    pub fn hard_state(&self) -> Result<Option<HardState>, OpenError> {
        hard_state::load(&*self.disk.directory())
    }

    /// Durably saves the Raft hard state.
    pub fn save_hard_state(&self, hard_state: &HardState) -> io::Result<()> {
        hard_state::save(&*self.disk.directory(), hard_state).map_err(io::Error::other)
    }

    /// Saves the acknowledged `state`. It survives a process crash, and also a power failure if
    /// `sync` is set.
    pub fn save_state(&self, state: &WitnessState, sync: bool) -> io::Result<()> {
        let bytes = encode(state, self.boot, sync);
        self.file.write_all_at(&bytes, 0)?;
        if sync {
            self.file.sync_data()?;
        }
        Ok(())
    }
}

fn encode(state: &WitnessState, boot: BootId, is_synced: bool) -> Vec<u8> {
    let mut servers = Vec::new();
    state.servers.encode(&mut servers);
    let layout = OnDisk {
        cluster: state.cluster,
        boot,
        term: state.position.term,
        records: state.position.index,
        number: state.number,
        generation: state.generation,
        is_synced,
        bytes: servers.len() as u32,
    };
    let mut bytes = preamble::encode(MAGIC, VERSION, &layout, BYTES);
    bytes[SERVERS_OFFSET..SERVERS_OFFSET + servers.len()].copy_from_slice(&servers);
    preamble::write_checksum(&mut bytes);
    bytes
}

/// Decodes the file. A corrupt file is treated as missing, because the peers have the same
/// information.
fn decode(bytes: &[u8], boot: BootId) -> Option<(WitnessState, bool)> {
    let bad_magic = "expected magic bytes PLURIXWI";
    let layout: OnDisk = preamble::decode(bytes, MAGIC, VERSION, bad_magic).ok()?;
    let servers = bytes[SERVERS_OFFSET..].get(..layout.bytes as usize)?;
    let state = WitnessState {
        cluster: layout.cluster,
        position: LogId {
            term: layout.term,
            index: layout.records,
        },
        number: layout.number,
        generation: layout.generation,
        servers: Servers::decode(servers)?,
    };
    Some((state, layout.is_synced || layout.boot == boot))
}

#[cfg(test)]
mod tests {
    use plurix_wire::ServerId;
    use plurix_wire::server_membership::{Role, Server};
    use rustix::fs::{CWD, FileType, Mode, mknodat};

    use super::*;

    #[test]
    fn read_error_is_reported_but_a_short_file_has_no_state() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(NAME);
        let open = || WitnessStore::open(dir.path(), BootId([1; 16])).map(|(_, found)| found);
        std::fs::write(&path, MAGIC).unwrap();
        assert_eq!(open().unwrap(), None);
        // Provoke a read error with a FIFO, which can be opened but not read at an offset.
        std::fs::remove_file(&path).unwrap();
        mknodat(CWD, &path, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).unwrap();
        let error = open().unwrap_err().to_string();
        assert!(error.contains("read") && error.contains(NAME), "{error}");
    }

    #[test]
    fn directory_is_synced_after_the_file_is_created() {
        let traced = std::process::Command::new("strace")
            .args(["--follow-forks", "--trace=?open,openat,fsync"])
            .arg(std::env::current_exe().unwrap())
            .arg("state_is_trusted_after_reboot_only_if_synced")
            .output();
        let Some(traced) = traced.ok().filter(|traced| traced.status.success()) else {
            return plurix_skip::skip("strace", "strace cannot trace this test");
        };
        let calls = String::from_utf8_lossy(&traced.stderr);
        let (_, after_creation) = calls.split_once("/witness\"").unwrap();
        assert!(after_creation.contains("fsync("), "{calls}");
    }

    #[test]
    fn state_is_trusted_after_reboot_only_if_synced() {
        let dir = tempfile::tempdir().unwrap();
        let [boot, later] = [BootId([1; 16]), BootId([2; 16])];
        let server = Server {
            id: ServerId(7),
            role: Role::Voter,
            address: "one:7700".to_owned(),
        };
        let state = WitnessState {
            cluster: ClusterId([3; 16]),
            position: LogId {
                term: Term(4),
                index: 500,
            },
            number: CommitNumber(60),
            generation: Generation(1),
            servers: Servers {
                all: vec![server],
                invited: vec!["two:7700".to_owned()],
            },
        };
        let (store, found) = WitnessStore::open(dir.path(), boot).unwrap();
        assert!(found.is_none());
        store.save_state(&state, false).unwrap();
        drop(store);
        let open = |boot| WitnessStore::open(dir.path(), boot).unwrap();
        assert_eq!(open(boot).1, Some((state.clone(), true)));
        let (store, found) = open(later);
        assert_eq!(found, Some((state.clone(), false)));
        store.save_state(&state, true).unwrap();
        drop(store);
        assert_eq!(open(boot).1, Some((state, true)));
    }
}

//! The file `witness`: all that a page server without a heap remembers. It is written in place each time the server
//! confirms a piece of the log, and so it is short.
//!
//! ```text
//!  0          8         12      16        32     48     56        64       72           76       77      81
//! +----------+---------+-------+---------+------+------+---------+--------+------------+--------+-------+---------+------+
//! | PLURIXWI | version | crc32 | cluster | boot | term | records | number | generation | synced | bytes | servers | zero |
//! | u8 × 8   | u32     | u32   | u8 × 16 | × 16 | u64  | u64     | u64    | u32        | u8     | u32   | × bytes |      |
//! +----------+---------+-------+---------+------+------+---------+--------+------------+--------+-------+---------+------+
//! ```
//!
//! `servers` are written as in the log.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use plurix_wire::message::replication::LogId;
use plurix_wire::server_membership::{HardState, Servers};
use plurix_wire::{ClusterId, CommitNumber, Generation, Term};

use super::RealDisk;
use super::directory::RealDirectory;
use crate::directory::lock;
use crate::error::OpenError;
use crate::fields::layout;
use crate::identity::BootId;
use crate::{hard_state, preamble};

const NAME: &str = "witness";
const MAGIC: &[u8; 8] = b"PLURIXWI";
const VERSION: u32 = 1;
/// The longest list of servers fits.
const BYTES: usize = 12 << 10;
const SERVERS_OFFSET: usize = 81;

/// What a witness has confirmed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WitnessState {
    /// The cluster.
    pub cluster: ClusterId,
    /// The end of the log that it has seen,
    pub position: LogId,
    /// the newest commit there,
    pub number: CommitNumber,
    /// the generation,
    pub generation: Generation,
    /// and the page servers.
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

/// The directory of a witness, which no other process uses meanwhile.
pub struct WitnessStore {
    _locked: RealDisk,
    directory: RealDirectory,
    file: File,
    boot: BootId,
}

impl WitnessStore {
    /// Opens a directory, which is made if it is not there; returns also what the witness has confirmed, and whether
    /// nothing of that can be missing.
    pub fn open(
        dir: &Path,
        boot: BootId,
    ) -> Result<(Self, Option<(WitnessState, bool)>), OpenError> {
        let mut disk = RealDisk::new(dir);
        lock(&mut disk)?;
        let directory = RealDirectory::new(dir);
        let failed = |source| directory_error(&directory, source);
        let mut options = OpenOptions::new();
        let file = options.read(true).write(true).create(true).truncate(false);
        let file = file.open(dir.join(NAME)).map_err(failed)?;
        let mut bytes = vec![0; BYTES];
        let found = match file.read_exact_at(&mut bytes, 0) {
            Ok(()) => decode(&bytes, boot),
            // It is new, or was torn when the power failed.
            Err(_) => None,
        };
        let store = Self {
            _locked: disk,
            directory,
            file,
            boot,
        };
        Ok((store, found))
    }

    /// What it must not forget of votes.
    pub fn hard_state(&self) -> Result<Option<HardState>, OpenError> {
        hard_state::load(&self.directory)
    }

    /// Brings that on disk.
    pub fn save_hard_state(&self, hard_state: &HardState) -> io::Result<()> {
        hard_state::save(&self.directory, hard_state).map_err(io::Error::other)
    }

    /// Remembers what is confirmed from now on: whatever becomes of the process, and if it `sync`, of the machine.
    pub fn save_state(&self, state: &WitnessState, sync: bool) -> io::Result<()> {
        let bytes = encode(state, self.boot, sync);
        self.file.write_all_at(&bytes, 0)?;
        if sync {
            self.file.sync_data()?;
        }
        Ok(())
    }
}

fn directory_error(directory: &RealDirectory, source: io::Error) -> OpenError {
    use crate::disk::Directory as _;
    directory.file_error("open", NAME, source).into()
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

/// Damage is the same as having forgotten: the others know.
fn decode(bytes: &[u8], boot: BootId) -> Option<(WitnessState, bool)> {
    let bad_magic = "it does not begin with PLURIXWI";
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

    use super::*;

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

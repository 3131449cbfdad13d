//! Fingerprints, which keep a station from resuming a run that another program or input started.

use std::fmt::{self, Debug, Write as _};
use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::sync::OnceLock;

use plurix_net::LeaderLocator;

use crate::error::{ErrorKind, Result};
use crate::plain::{FNV_OFFSET, fnv};
use crate::station::Station;
use crate::team::TeamOptions;

/// Identifies the program and input with which a station joins a team.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Fingerprint {
    /// Covers the team's options. It must be the same on all stations.
    pub(crate) team: u64,
    /// Hash of the executable and its arguments, unless [`TeamOptions::fingerprint`] is set. The
    /// stations that start a run may have different values, but a station that resumes the run must
    /// match one of them.
    pub(crate) process: u64,
}

impl Fingerprint {
    /// The fingerprint of `station` running a program of type `P`.
    pub(crate) fn of<P>(station: &Station, team: &TeamOptions) -> Result<Self> {
        let model = team.consistency.map(|model| model as u8);
        let process = match team.fingerprint {
            Some(_) => 0,
            None => of_process(station, std::any::type_name::<P>()).map_err(|error| {
                let text = format!(
                    "cannot read /proc/self/exe for the team's fingerprint: {error}; \
                     set TeamOptions::fingerprint"
                );
                ErrorKind::system(io::Error::other(text))
            })?,
        };
        Ok(Self {
            team: of_value(&(team.fingerprint, team.workers, model)),
            process,
        })
    }
}

/// Hashes the `Debug` output of `value`. Unlike `Hash`, that covers floating-point numbers.
pub(crate) fn of_value(value: &dyn Debug) -> u64 {
    struct Hasher(u64);

    impl fmt::Write for Hasher {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            self.0 = fnv(self.0, text.as_bytes());
            Ok(())
        }
    }

    let mut hasher = Hasher(FNV_OFFSET);
    write!(hasher, "{value:?}").expect("a Debug implementation fails only if the writer fails");
    hasher.0
}

fn of_process(station: &Station, program_type: &str) -> io::Result<u64> {
    // Exclude the page server's address from the arguments, because the same heap may be served at
    // another address after a restart.
    let address = station.route.as_ref().map(LeaderLocator::address);
    let address = address.map(|address| address.to_string());
    let arguments = std::env::args_os().skip(1).map(|argument| {
        let bytes = argument.as_bytes();
        let address = address.as_deref().unwrap_or_default().as_bytes();
        bytes.strip_suffix(address).unwrap_or(bytes).to_vec()
    });
    let arguments: Vec<_> = arguments.collect();
    Ok(of_value(&(executable_checksum()?, program_type, arguments)))
}

fn executable_checksum() -> io::Result<u32> {
    static CHECKSUM: OnceLock<u32> = OnceLock::new();
    if let Some(checksum) = CHECKSUM.get() {
        return Ok(*checksum);
    }
    let mut file = File::open("/proc/self/exe")?;
    let (mut hasher, mut buffer) = (crc32fast::Hasher::new(), vec![0; 1 << 16]);
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(*CHECKSUM.get_or_init(|| hasher.finalize())),
            count => hasher.update(&buffer[..count]),
        }
    }
}

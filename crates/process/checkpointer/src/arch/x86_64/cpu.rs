//! The instruction set extensions of a host.

use std::collections::BTreeSet;
use std::io::BufRead as _;
use std::sync::{Arc, OnceLock};

use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};

/// Prefixes of the flags in `/proc/cpuinfo` that name instructions for user programs.
const EXTENSIONS: &str = "abm adx aes amx apx avx bmi clflushopt clwb cx16 f16c fma gfni movbe \
    movdir pclmul pni popcnt rdrand rdseed rdtscp rtm sha sse4_ ssse3 vaes vpclmul xop xsavec";

/// The instruction set extensions that a CPU supports.
///
/// The C library and many programs select their code once, at startup. A process must therefore be
/// restored on a CPU that has all extensions of the one that it started on. Cloning is cheap,
/// because each new process gets a copy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CpuFeatures(Arc<BTreeSet<String>>);

impl CpuFeatures {
    /// Returns the extensions of this host.
    #[must_use]
    pub fn of_host() -> Self {
        static FEATURES: OnceLock<CpuFeatures> = OnceLock::new();
        FEATURES.get_or_init(Self::read).clone()
    }

    /// Reads this host's instruction set extensions from the `flags` line of `/proc/cpuinfo`, and
    /// omits the flags that user programs do not depend on. The set is empty if the file is
    /// unreadable.
    fn read() -> Self {
        let Ok(file) = std::fs::File::open("/proc/cpuinfo") else {
            return Self::default();
        };

        // Read only the first CPU's entry. The whole file takes milliseconds on a large machine.
        let mut lines = std::io::BufReader::new(file).lines().map_while(Result::ok);
        let Some(flags_line) = lines.find(|line| line.starts_with("flags")) else {
            return Self::default();
        };

        Self::from_flags(flags_line.split(' '))
    }

    /// Selects the extensions among the `flags` of `/proc/cpuinfo`.
    pub(super) fn from_flags<'a>(flags: impl Iterator<Item = &'a str>) -> Self {
        // `EXTENSIONS` lists prefixes. `xsave` must match exactly, because as a prefix it would
        // also select variants such as the privileged `xsaves`.
        let is_extension =
            |flag: &&str| *flag == "xsave" || EXTENSIONS.split(' ').any(|it| flag.starts_with(it));
        let extensions = flags.filter(is_extension).map(str::to_owned);
        Self(Arc::new(extensions.collect()))
    }

    /// Returns the names of the extensions, as in `/proc/cpuinfo`.
    #[must_use]
    pub fn into_names(self) -> BTreeSet<String> {
        Arc::unwrap_or_clone(self.0)
    }

    /// Checks that this host has all of these extensions.
    pub(crate) fn check_host(&self) -> Result<()> {
        if let Some(missing) = self.missing_on_host() {
            return Err(Error::Incompatible(format!(
                "the CPU lacks features of the one that the program started on ({missing}); use a \
                 host with the same or a newer CPU, and start such jobs with --cpu"
            )));
        }
        Ok(())
    }

    /// Returns a comma-separated list of the extensions that this host lacks, if there are any.
    #[must_use]
    pub fn missing_on_host(&self) -> Option<String> {
        let missing: Vec<_> = self.0.difference(&Self::of_host().0).cloned().collect();
        (!missing.is_empty()).then(|| missing.join(", "))
    }
}

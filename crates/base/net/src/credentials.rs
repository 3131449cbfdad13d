//! Credentials for opening connections: the cluster's shared secret, the machine's TLS keys, or
//! both. Unencrypted traffic to other machines requires an explicit opt-in.

use std::net::IpAddr;
use std::path::Path;

use super::keys::{self, CredentialsError, Keys};
use super::secret::Secret;

/// The credentials that a cluster member presents to its peers and requires from them.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Credentials {
    /// The cluster's shared secret.
    pub secret: Option<Secret>,
    /// This machine's TLS keys. If set, all TCP connections use TLS.
    pub keys: Option<Keys>,
    /// Allows unencrypted connections to other machines if there are no keys. An attacker on the
    /// network path can then read and modify all traffic.
    pub insecure_plain: bool,
}

impl Credentials {
    /// Loads the TLS keys from `dir`, and also the shared secret if `dir` contains one.
    pub fn from_dir(dir: &Path) -> Result<Self, CredentialsError> {
        let secret = dir.join(keys::SECRET_FILE);
        let secret = secret.exists().then(|| Secret::from_file(&secret));
        Ok(Self {
            secret: secret.transpose()?,
            keys: Some(Keys::from_dir(dir)?),
            insecure_plain: false,
        })
    }

    /// Whether an unencrypted connection to `host` is allowed.
    pub(crate) fn allows_plaintext(&self, host: IpAddr) -> bool {
        let host = host.to_canonical();
        // Connecting to the unspecified address also reaches this machine.
        host.is_loopback() || host.is_unspecified() || self.insecure_plain
    }
}

impl From<Option<&Secret>> for Credentials {
    fn from(secret: Option<&Secret>) -> Self {
        Self {
            secret: secret.cloned(),
            ..Self::default()
        }
    }
}

impl From<&Self> for Credentials {
    fn from(credentials: &Self) -> Self {
        credentials.clone()
    }
}

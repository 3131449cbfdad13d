//! A machine's keys: its certificate, the key to it, and the authority that both sides of a connection
//! trust.
//!
//! ```text
//!   the authority's directory          a machine's directory
//!     authority.pem        ──copied──►   authority.pem     whom this machine trusts
//!     authority-key.pem    ──signs───►   machine.pem       who this machine is
//!     secret               ──copied──►   secret            the cluster's
//!                                        machine-key.pem   the proof of it; never leaves the machine
//! ```

#[cfg(feature = "authority")]
mod authority;
mod certificate;
mod error;
mod files;

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustls::client::Resumption;
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::version::TLS13;
use rustls::{CertificateError, ClientConfig, RootCertStore, ServerConfig};

#[cfg(feature = "authority")]
pub use authority::{Authority, Machine};
pub use certificate::Certificate;
pub use error::KeysError;

/// The authority's certificate, in both kinds of directories. It may hold several, to change from one
/// to another.
const CA_CERT_FILE: &str = "authority.pem";
/// What the authority signs with.
#[cfg(feature = "authority")]
const CA_KEY_FILE: &str = "authority-key.pem";
/// A machine's certificate.
const MACHINE_CERT_FILE: &str = "machine.pem";
/// The key to it.
const MACHINE_KEY_FILE: &str = "machine-key.pem";
/// The cluster's secret.
pub(super) const SECRET_FILE: &str = "secret";

/// A certificate that ends within this time should be replaced.
const EXPIRY_WARNING_PERIOD: Duration = Duration::from_secs(30 * SECONDS_PER_DAY);
const SECONDS_PER_DAY: u64 = 24 * 60 * 60;

/// What a machine shows on connections to others, and whom it trusts there. Cheap to clone.
///
/// With keys, each connection over TCP is protected by TLS 1.3, and both sides must show a certificate
/// of the same authority; whoever is connected to must be called so in its certificate. Unix sockets
/// stay as they are.
#[derive(Clone)]
pub struct Keys(Arc<Inner>);

struct Inner {
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
    certificate: Certificate,
}

impl Keys {
    /// Reads the directory that [`Authority::issue`], or `plurix keys issue`, has made.
    ///
    /// # Errors
    /// [`KeysError`], also if the certificate has ended, is not that of the key, or is not of the
    /// authority.
    pub fn from_dir(dir: &Path) -> Result<Self, KeysError> {
        let [authority, machine, key] =
            [CA_CERT_FILE, MACHINE_CERT_FILE, MACHINE_KEY_FILE].map(|name| dir.join(name));
        let mut roots = RootCertStore::empty();
        for certificate in files::certificates(&authority)? {
            roots
                .add(certificate)
                .map_err(|error| KeysError::malformed(&authority, error))?;
        }
        let chain = files::certificates(&machine)?;
        let certificate = Certificate::from_der(&chain[0])
            .ok_or_else(|| KeysError::malformed(&machine, "the certificate is damaged"))?;
        files::check_permissions(&key)?;
        let private_key = files::read(&key)?;
        let private_key = PrivateKeyDer::from_pem_slice(&private_key)
            .map_err(|error| KeysError::malformed(&key, error))?;
        let provider = Arc::new(provider());
        let trusted = Arc::new(roots.clone());
        let verifier = WebPkiClientVerifier::builder_with_provider(trusted, Arc::clone(&provider));
        let verifier = verifier
            .build()
            .map_err(|error| KeysError::malformed(&authority, error))?;
        verifier
            .verify_client_cert(&chain[0], &chain[1..], UnixTime::now())
            .map_err(|error| verification_error(&machine, &authority, &certificate, error))?;
        let mismatch = |error| match error {
            rustls::Error::InconsistentKeys(_) => KeysError::Mismatch {
                certificate: machine.clone(),
                key: key.clone(),
            },
            error => KeysError::malformed(&key, error),
        };
        let mut client = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&TLS13])
            .expect("the provider has cipher suites of TLS 1.3")
            .with_root_certificates(roots)
            .with_client_auth_cert(chain.clone(), private_key.clone_key())
            .map_err(mismatch)?;
        client.resumption = Resumption::disabled();
        let mut server = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .expect("the provider has cipher suites of TLS 1.3")
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain, private_key)
            .map_err(mismatch)?;
        server.send_tls13_tickets = 0;
        Ok(Self(Arc::new(Inner {
            client: Arc::new(client),
            server: Arc::new(server),
            certificate,
        })))
    }

    /// What this machine's certificate says.
    #[must_use]
    pub fn certificate(&self) -> &Certificate {
        &self.0.certificate
    }

    /// The days until this machine's certificate ends, if they are so few that it should be replaced.
    #[must_use]
    pub fn expires_in_days(&self) -> Option<u64> {
        let remaining = self.0.certificate.not_after().saturating_sub(unix_now());
        (remaining < EXPIRY_WARNING_PERIOD.as_secs()).then_some(remaining / SECONDS_PER_DAY)
    }

    pub(super) fn client(&self) -> &Arc<ClientConfig> {
        &self.0.client
    }

    pub(super) fn server(&self) -> &Arc<ServerConfig> {
        &self.0.server
    }
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Keys({})", self.0.certificate.name())
    }
}

/// The cryptography of TLS. The shorter key of AES is as good as the other one for this, and faster.
fn provider() -> CryptoProvider {
    let mut provider = ring::default_provider();
    let suites = &mut provider.cipher_suites;
    suites.retain(|suite| suite.tls13().is_some());
    let preferred = rustls::CipherSuite::TLS13_AES_128_GCM_SHA256;
    suites.sort_by_key(|suite| suite.suite() != preferred);
    provider
}

/// Why a machine's own certificate would be refused by others.
fn verification_error(
    machine: &Path,
    authority: &Path,
    certificate: &Certificate,
    error: rustls::Error,
) -> KeysError {
    let path = machine.to_owned();
    match error {
        rustls::Error::InvalidCertificate(
            CertificateError::Expired | CertificateError::ExpiredContext { .. },
        ) => KeysError::Expired {
            path,
            days: unix_now().saturating_sub(certificate.not_after()) / SECONDS_PER_DAY,
        },
        rustls::Error::InvalidCertificate(
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. },
        ) => KeysError::NotYetValid(path),
        rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        ) => KeysError::WrongIssuer {
            certificate: path,
            authority: authority.to_owned(),
        },
        error => KeysError::malformed(machine, error),
    }
}

/// The certificates of a file, of which there is one at least.
fn parse_certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    let all = all.map_err(|error| error.to_string())?;
    if all.is_empty() {
        return Err("there is no certificate in it".to_owned());
    }
    Ok(all)
}

/// Seconds since 1970.
fn unix_now() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.unwrap_or_default().as_secs()
}

//! A machine's TLS identity: its certificate, its private key, and the certificate authority (CA)
//! that both sides of a connection trust.
//!
//! ```text
//!   CA directory                    machine directory
//!     authority.pem     ──copied──►   authority.pem     trusted CA certificates
//!     authority-key.pem ──signs───►   machine.pem       the machine's certificate
//!     secret            ──copied──►   secret            the cluster's shared secret
//!                                     machine-key.pem   private key; never sent to peers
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
use rustls::pki_types::{PrivateKeyDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::version::TLS13;
use rustls::{CertificateError, ClientConfig, RootCertStore, ServerConfig};

#[cfg(feature = "authority")]
pub use authority::{Authority, Machine};
pub use certificate::Certificate;
pub use error::CredentialsError;

/// The CA certificate, in both the CA directory and each machine directory. The file may hold
/// several certificates, for CA rotation.
const CA_CERT_FILE: &str = "authority.pem";
/// The CA's private key.
#[cfg(feature = "authority")]
const CA_KEY_FILE: &str = "authority-key.pem";
/// A machine's certificate.
const MACHINE_CERT_FILE: &str = "machine.pem";
/// A machine's private key.
const MACHINE_KEY_FILE: &str = "machine-key.pem";
/// The cluster's shared secret.
pub(super) const SECRET_FILE: &str = "secret";

/// The remedy for two files that do not belong together.
const COPY_BOTH: &str = "copy both from the same directory";

/// A certificate that expires within this period should be renewed.
const EXPIRY_WARNING_PERIOD: Duration = Duration::from_secs(30 * SECONDS_PER_DAY);
const SECONDS_PER_DAY: u64 = 24 * 60 * 60;

/// A machine's TLS certificate, private key and trusted CAs. Cheap to clone.
///
/// With keys, every TCP connection uses mutual TLS 1.3. Both sides must present a certificate from
/// the same CA, and the server's certificate must match the host that the client connects to. Unix
/// sockets are not encrypted.
#[derive(Clone)]
pub struct Keys(Arc<Inner>);

struct Inner {
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
    certificate: Certificate,
}

impl Keys {
    /// Loads a key directory created by [`Authority::issue`] or `plurix cluster keys issue`.
    ///
    /// # Errors
    /// If a file is unreadable or malformed, or if the certificate has expired, does not match the
    /// private key, or was not issued by the CA.
    pub fn from_dir(dir: &Path) -> Result<Self, CredentialsError> {
        let [authority, machine, key] =
            [CA_CERT_FILE, MACHINE_CERT_FILE, MACHINE_KEY_FILE].map(|name| dir.join(name));
        let mut roots = RootCertStore::empty();
        let bad_authority =
            |error: &dyn fmt::Display| CredentialsError::malformed(&authority, error);
        for certificate in files::certificates(&authority)? {
            roots.add(certificate).map_err(|it| bad_authority(&it))?;
        }
        let chain = files::certificates(&machine)?;
        let certificate = Certificate::from_der(&chain[0])
            .map_err(|error| CredentialsError::malformed(&machine, error))?;
        let private_key = files::read_private(&key)?;
        let private_key = PrivateKeyDer::from_pem_slice(&private_key)
            .map_err(|error| CredentialsError::malformed(&key, error))?;
        let provider = Arc::new(provider());
        let trusted = Arc::new(roots.clone());
        let verifier = WebPkiClientVerifier::builder_with_provider(trusted, Arc::clone(&provider));
        let verifier = verifier.build().map_err(|it| bad_authority(&it))?;
        verifier
            .verify_client_cert(&chain[0], &chain[1..], UnixTime::now())
            .map_err(|error| verification_error(&machine, &authority, &certificate, error))?;
        let mismatch = |error| match error {
            rustls::Error::InconsistentKeys(_) => {
                let problem = format!("does not match {}; {COPY_BOTH}", machine.display());
                CredentialsError::in_file(&key, problem)
            }
            error => CredentialsError::malformed(&key, error),
        };
        let mut client = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&TLS13])
            .expect("the provider supports TLS 1.3")
            .with_root_certificates(roots)
            .with_client_auth_cert(chain.clone(), private_key.clone_key())
            .map_err(mismatch)?;
        client.resumption = Resumption::disabled();
        let mut server = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])
            .expect("the provider supports TLS 1.3")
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

    /// Returns the number of days until this machine's certificate expires, if that is fewer than
    /// 30.
    #[must_use]
    pub fn expires_in_days(&self) -> Option<u64> {
        let remaining = self.0.certificate.not_after.saturating_sub(unix_now());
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
        write!(f, "Keys({})", self.0.certificate.name)
    }
}

/// Returns a crypto provider for TLS 1.3 that prefers AES-128 and uses X25519. Their 128 bits of
/// security are sufficient here, and they are faster than the defaults, AES-256 and P-384.
fn provider() -> CryptoProvider {
    #[expect(deprecated, reason = "see docs/security.md")]
    let mut provider = ring::default_provider();
    let suites = &mut provider.cipher_suites;
    suites.retain(|suite| suite.tls13().is_some());
    let preferred = rustls::CipherSuite::TLS13_AES_128_GCM_SHA256;
    suites.sort_by_key(|suite| suite.suite() != preferred);
    // With several groups, a server can ask the client to start over with a slower one.
    let groups = &mut provider.kx_groups;
    groups.retain(|group| group.name() == rustls::NamedGroup::X25519);
    provider
}

/// Converts a failure to verify this machine's own certificate into a [`CredentialsError`].
fn verification_error(
    machine: &Path,
    authority: &Path,
    certificate: &Certificate,
    error: rustls::Error,
) -> CredentialsError {
    use CertificateError as Invalid;
    let rustls::Error::InvalidCertificate(reason) = &error else {
        return CredentialsError::malformed(machine, error);
    };
    match reason {
        Invalid::Expired | Invalid::ExpiredContext { .. } => {
            CredentialsError::expired(machine, certificate.not_after)
        }
        Invalid::NotValidYet | Invalid::NotValidYetContext { .. } => {
            CredentialsError::in_file(machine, "is not valid yet; check this machine's clock")
        }
        Invalid::UnknownIssuer | Invalid::BadSignature => {
            let problem = format!("was not issued by {}; {COPY_BOTH}", authority.display());
            CredentialsError::in_file(machine, problem)
        }
        _ => CredentialsError::malformed(machine, error),
    }
}

/// Returns the current time in seconds since the Unix epoch.
fn unix_now() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.unwrap_or_default().as_secs()
}

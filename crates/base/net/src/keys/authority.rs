//! The cluster's certificate authority (CA), which issues machine certificates.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, SanType, SerialNumber,
};

use super::{
    CA_CERT_FILE, CA_KEY_FILE, Certificate, CredentialsError, MACHINE_CERT_FILE, MACHINE_KEY_FILE,
    SECONDS_PER_DAY, SECRET_FILE, files, unix_now,
};

/// Tolerated clock skew between machines, in seconds. Certificates are backdated by this much.
const CLOCK_SKEW: u64 = 60 * 60;

/// A cluster's certificate authority (CA).
///
/// Its directory is needed only to issue certificates. Anyone who can read the directory can
/// impersonate any machine of the cluster.
#[derive(Debug)]
pub struct Authority {
    dir: PathBuf,
    certificate: Certificate,
    pem: Vec<u8>,
    key: KeyPair,
}

/// The parameters of a machine certificate.
#[derive(Debug, Clone)]
pub struct Machine {
    /// A human-readable name, used as the certificate's common name.
    pub name: String,
    /// The host names and IP addresses that peers use to connect to the machine. If empty, the
    /// certificate is valid only for outgoing connections.
    pub hosts: Vec<String>,
    /// Validity period in days from now, capped at the expiry of the CA certificate.
    pub days: u32,
}

impl Authority {
    /// Creates a CA that is valid for `days`, and a shared secret, in `dir`. Existing files are
    /// overwritten only if `replace` is set.
    ///
    /// # Errors
    /// If the files cannot be generated or written. No file has then been replaced, unless the disk
    /// failed.
    pub fn init(dir: &Path, days: u32, replace: bool) -> Result<Self, CredentialsError> {
        let key = generate_key()?;
        let name = format!("plurix authority {}", random_hex::<4>()?);
        let mut params = certificate_params(&name, days, u64::MAX)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let pem = params.self_signed(&key)?.pem();
        let secret = random_hex::<32>()? + "\n";
        let key = key.serialize_pem();
        let contents = [
            (CA_KEY_FILE, key.as_bytes()),
            (CA_CERT_FILE, pem.as_bytes()),
            (SECRET_FILE, secret.as_bytes()),
        ];
        write_all(dir, &contents, replace)?;
        Self::open(dir)
    }

    /// Loads the CA from `dir`.
    pub fn open(dir: &Path) -> Result<Self, CredentialsError> {
        let (path, key) = (dir.join(CA_CERT_FILE), dir.join(CA_KEY_FILE));
        let pem = files::read(&path)?;
        let certificate = Certificate::from_file(&path)?;
        let text = String::from_utf8(files::read_private(&key)?);
        let text = text.map_err(|error| CredentialsError::malformed(&key, error))?;
        let pair =
            KeyPair::from_pem(&text).map_err(|error| CredentialsError::malformed(&key, error))?;
        if !certificate.is_authority {
            let reason = "the certificate is not a CA certificate";
            return Err(CredentialsError::malformed(&path, reason));
        }
        if certificate.not_after <= unix_now() {
            return Err(CredentialsError::expired(&path, certificate.not_after));
        }
        Ok(Self {
            dir: dir.to_owned(),
            certificate,
            pem,
            key: pair,
        })
    }

    /// Returns the CA certificate.
    #[must_use]
    pub fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    /// Issues a certificate for `machine`, and writes the key directory `dir` to be copied to that
    /// machine. Existing files are overwritten only if `replace` is set.
    ///
    /// # Errors
    /// If a name is invalid, or the files cannot be generated or written. No file has then been
    /// replaced, unless the disk failed.
    pub fn issue(
        &self,
        machine: &Machine,
        dir: &Path,
        replace: bool,
    ) -> Result<Certificate, CredentialsError> {
        let key = generate_key()?;
        let mut params =
            certificate_params(&machine.name, machine.days, self.certificate.not_after)?;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if !machine.hosts.is_empty() {
            let purpose = ExtendedKeyUsagePurpose::ServerAuth;
            params.extended_key_usages.push(purpose);
            let hosts = machine.hosts.iter().map(|host| subject_alt_name(host));
            params.subject_alt_names = hosts.collect::<Result<_, _>>()?;
        }
        let mut issuer = CertificateParams::default();
        issuer.distinguished_name = distinguished_name(&self.certificate.name);
        issuer.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let signed = params.signed_by(&key, &Issuer::new(issuer, &self.key))?;
        let (pem, key) = (signed.pem(), key.serialize_pem());
        let secret = files::read(&self.dir.join(SECRET_FILE))?;
        let all: [(&str, &[u8]); 4] = [
            (MACHINE_KEY_FILE, key.as_bytes()),
            (MACHINE_CERT_FILE, pem.as_bytes()),
            (CA_CERT_FILE, &self.pem),
            (SECRET_FILE, &secret),
        ];
        write_all(dir, &all, replace)?;
        Certificate::from_file(&dir.join(MACHINE_CERT_FILE))
    }
}

/// Returns the parameters of a certificate for `name` that is valid for `days` from now, but no
/// later than the Unix time `not_after`.
fn certificate_params(
    name: &str,
    days: u32,
    not_after: u64,
) -> Result<CertificateParams, CredentialsError> {
    if name.is_empty() || name.len() > 64 || name.chars().any(char::is_control) {
        return Err(invalid_name(name));
    }
    let mut params = CertificateParams::new(Vec::new())?;
    let at = |seconds| rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds);
    params.not_before = at(unix_now().saturating_sub(CLOCK_SKEW));
    params.not_after = at(not_after.min(unix_now() + u64::from(days) * SECONDS_PER_DAY));
    params.distinguished_name = distinguished_name(name);
    let mut serial = random::<16>()?;
    // Make the serial number positive and exactly 16 bytes long.
    serial[0] = serial[0] & 0x7f | 0x40;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    Ok(params)
}

fn distinguished_name(name: &str) -> DistinguishedName {
    let mut subject = DistinguishedName::new();
    subject.push(DnType::CommonName, name);
    subject
}

fn subject_alt_name(host: &str) -> Result<SanType, CredentialsError> {
    let bad = || invalid_name(host);
    if let Ok(address) = host.parse() {
        return Ok(SanType::IpAddress(address));
    }
    rustls::pki_types::DnsName::try_from(host).map_err(|_| bad())?;
    let name = host.to_owned().try_into().map_err(|_| bad())?;
    Ok(SanType::DnsName(name))
}

fn random<const N: usize>() -> Result<[u8; N], CredentialsError> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(generation_failed)?;
    Ok(bytes)
}

fn random_hex<const N: usize>() -> Result<String, CredentialsError> {
    let bytes = random::<N>()?;
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}

/// Writes `files` to `dir`, which is private to its owner if it is new. Unless `replace` is set,
/// writes nothing if any of them exists with different contents.
fn write_all(dir: &Path, files: &[(&str, &[u8])], replace: bool) -> Result<(), CredentialsError> {
    let is_unchanged = |path: &Path, bytes: &[u8]| fs::read(path).is_ok_and(|found| found == bytes);
    let paths = files.iter().map(|(name, bytes)| (dir.join(name), *bytes));
    let new = Vec::from_iter(paths.filter(|(path, bytes)| !is_unchanged(path, bytes)));
    if let Some((path, _)) = new.iter().find(|(path, _)| path.symlink_metadata().is_ok())
        && !replace
    {
        let problem = "already exists; choose another directory, or overwrite it with --force";
        return Err(CredentialsError::in_file(path, problem));
    }
    let write = || -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        for (path, bytes) in new {
            // A temporary file has mode 0600.
            let mut file = tempfile::NamedTempFile::new_in(dir)?;
            file.write_all(bytes)?;
            file.as_file().sync_all()?;
            if replace {
                file.persist(path)?
            } else {
                file.persist_noclobber(path)?
            };
        }
        File::open(dir)?.sync_all()
    };
    write().map_err(|error| CredentialsError(format!("cannot write to {}: {error}", dir.display())))
}

fn invalid_name(name: &str) -> CredentialsError {
    CredentialsError(format!(
        "invalid certificate name '{name}': expected a host name or IP address without a port"
    ))
}

fn generation_failed(error: impl std::fmt::Display) -> CredentialsError {
    CredentialsError(format!("cannot generate keys: {error}"))
}

impl From<rcgen::Error> for CredentialsError {
    fn from(error: rcgen::Error) -> Self {
        generation_failed(error)
    }
}

/// Generates a P-256 key. rcgen's default, P-384, would make each handshake take milliseconds.
fn generate_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

//! The authority of a cluster: makes itself, and machines' keys.

use std::path::{Path, PathBuf};
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, SanType, SerialNumber,
};

use super::{
    CA_CERT_FILE, CA_KEY_FILE, Certificate, KeysError, MACHINE_CERT_FILE, MACHINE_KEY_FILE,
    SECONDS_PER_DAY, SECRET_FILE, files, unix_now,
};

/// Machines' clocks may differ by so much.
const CLOCK_SKEW: u64 = 60 * 60;

/// Who signs the certificates of a cluster's machines. Its directory is needed to make keys, and
/// nowhere else; who has it can be any machine of the cluster.
#[derive(Debug)]
pub struct Authority {
    dir: PathBuf,
    certificate: Certificate,
    pem: Vec<u8>,
    key: KeyPair,
}

/// A machine that gets keys.
#[derive(Debug, Clone)]
pub struct Machine {
    /// How people call it.
    pub name: String,
    /// The host names and IP addresses by which others connect to it. Without any, nobody can: it only
    /// connects to others.
    pub hosts: Vec<String>,
    /// How long its certificate is valid, from now on; never longer than the authority's.
    pub days: u32,
}

impl Authority {
    /// Makes an authority that is valid for `days`, and a secret, in `dir`. What is there is replaced
    /// only on demand.
    ///
    /// # Errors
    /// [`KeysError`]; then nothing was replaced, unless the disk failed.
    pub fn init(dir: &Path, days: u32, replace: bool) -> Result<Self, KeysError> {
        let key = KeyPair::generate()?;
        let mut params = certificate_params(
            &format!("plurix authority {}", random_hex::<4>()?),
            days,
            u64::MAX,
        )?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let pem = params.self_signed(&key)?.pem();
        files::create_dir(dir)?;
        let secret = random_hex::<32>()? + "\n";
        let contents = [
            (CA_KEY_FILE, key.serialize_pem()),
            (CA_CERT_FILE, pem),
            (SECRET_FILE, secret),
        ];
        let contents = contents
            .each_ref()
            .map(|(name, text)| (*name, text.as_bytes()));
        files::write_all(dir, &contents, replace)?;
        Self::open(dir)
    }

    /// Finds the authority that is in `dir`.
    pub fn open(dir: &Path) -> Result<Self, KeysError> {
        let (path, key) = (dir.join(CA_CERT_FILE), dir.join(CA_KEY_FILE));
        let pem = files::read(&path)?;
        let certificate = Certificate::from_file(&path)?;
        files::check_permissions(&key)?;
        let text = String::from_utf8(files::read(&key)?);
        let text = text.map_err(|error| KeysError::malformed(&key, error))?;
        let pair = KeyPair::from_pem(&text).map_err(|error| KeysError::malformed(&key, error))?;
        if !certificate.is_authority() {
            return Err(KeysError::malformed(
                &path,
                "it is not that of an authority",
            ));
        }
        if certificate.not_after() <= unix_now() {
            let days = (unix_now() - certificate.not_after()) / SECONDS_PER_DAY;
            return Err(KeysError::Expired { path, days });
        }
        Ok(Self {
            dir: dir.to_owned(),
            certificate,
            pem,
            key: pair,
        })
    }

    /// What the authority's certificate says.
    #[must_use]
    pub fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    /// Makes the keys of a machine in `dir`, from where they are copied to it. What is there is replaced
    /// only on demand.
    ///
    /// # Errors
    /// [`KeysError`]; then nothing was replaced, unless the disk failed.
    pub fn issue(
        &self,
        machine: &Machine,
        dir: &Path,
        replace: bool,
    ) -> Result<Certificate, KeysError> {
        let key = KeyPair::generate()?;
        let mut params =
            certificate_params(&machine.name, machine.days, self.certificate.not_after())?;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if !machine.hosts.is_empty() {
            let purpose = ExtendedKeyUsagePurpose::ServerAuth;
            params.extended_key_usages.push(purpose);
            let hosts = machine.hosts.iter().map(|host| subject_alt_name(host));
            params.subject_alt_names = hosts.collect::<Result<_, _>>()?;
        }
        let issuer = Issuer::new(self.issuer_params()?, &self.key);
        let signed = params.signed_by(&key, &issuer)?;
        files::create_dir(dir)?;
        let (pem, key) = (signed.pem(), key.serialize_pem());
        let secret = files::read(&self.dir.join(SECRET_FILE))?;
        let all: [(&str, &[u8]); 4] = [
            (MACHINE_KEY_FILE, key.as_bytes()),
            (MACHINE_CERT_FILE, pem.as_bytes()),
            (CA_CERT_FILE, &self.pem),
            (SECRET_FILE, &secret),
        ];
        files::write_all(dir, &all, replace)?;
        Certificate::from_file(&dir.join(MACHINE_CERT_FILE))
    }

    /// What of the authority goes into the certificates that it signs.
    fn issuer_params(&self) -> Result<CertificateParams, KeysError> {
        let mut params = CertificateParams::new(Vec::new())?;
        params.distinguished_name = distinguished_name(self.certificate.name());
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        Ok(params)
    }
}

/// A certificate for `name` that is valid from now on, and not after `not_after`.
fn certificate_params(
    name: &str,
    days: u32,
    not_after: u64,
) -> Result<CertificateParams, KeysError> {
    if name.is_empty() || name.len() > 64 || name.chars().any(char::is_control) {
        return Err(KeysError::InvalidName(name.to_owned()));
    }
    let mut params = CertificateParams::new(Vec::new())?;
    let at = |seconds| rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds);
    params.not_before = at(unix_now().saturating_sub(CLOCK_SKEW));
    params.not_after = at(not_after.min(unix_now() + u64::from(days) * SECONDS_PER_DAY));
    params.distinguished_name = distinguished_name(name);
    let mut serial = random::<16>()?;
    // A positive number of full length.
    serial[0] = serial[0] & 0x7f | 0x40;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    Ok(params)
}

fn distinguished_name(name: &str) -> DistinguishedName {
    let mut subject = DistinguishedName::new();
    subject.push(DnType::CommonName, name);
    subject
}

fn subject_alt_name(host: &str) -> Result<SanType, KeysError> {
    let bad = || KeysError::InvalidName(host.to_owned());
    if let Ok(address) = host.parse() {
        return Ok(SanType::IpAddress(address));
    }
    let is_name = rustls::pki_types::DnsName::try_from(host).is_ok();
    let name = host.to_owned().try_into().map_err(|_| bad())?;
    match is_name {
        true => Ok(SanType::DnsName(name)),
        false => Err(bad()),
    }
}

fn random<const N: usize>() -> Result<[u8; N], KeysError> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(|error| KeysError::GenerationFailed(error.to_string()))?;
    Ok(bytes)
}

fn random_hex<const N: usize>() -> Result<String, KeysError> {
    let bytes = random::<N>()?;
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}

//! TLS errors, with messages that suggest a remedy.

use std::io;

use rustls::{AlertDescription, CertificateError};

/// An error while establishing or using a TLS connection.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// The peer's certificate has expired or is not valid yet.
    #[error(
        "the peer's certificate has expired or is not valid yet; renew it (plurix cluster keys \
         issue), or check the clocks"
    )]
    Expired,
    /// The peer's certificate was issued by an untrusted CA.
    #[error(
        "the peer's certificate was issued by an unknown certificate authority; issue both \
         machines' keys from the same authority (plurix cluster keys issue)"
    )]
    UnknownAuthority,
    /// The peer's certificate is missing or invalid for another reason.
    #[error("the peer's certificate {0}")]
    BadCertificate(String),
    /// The peer rejected this machine's certificate, for the given reason.
    #[error("the peer rejected this machine's certificate: {0}")]
    CertificateRejected(&'static str),
    /// Data was modified in transit, or replayed from another connection.
    #[error("TLS integrity check failed: the data was corrupted or tampered with in transit")]
    Tampered,
    /// The peer sent data that is not TLS.
    #[error("the peer does not use TLS; check the address, and that both sides have keys (--keys)")]
    NotTls,
    /// The address's host is not a valid TLS server name.
    #[error("invalid TLS server name '{0}': expected a host name or an IP address")]
    InvalidServerName(String),
    /// Any other error from rustls.
    #[error("TLS error: {0}")]
    Other(rustls::Error),
}

impl From<rustls::Error> for TlsError {
    fn from(error: rustls::Error) -> Self {
        use rustls::Error as Tls;
        match error {
            Tls::InvalidCertificate(reason) => reason.into(),
            Tls::NoCertificatesPresented => {
                Self::BadCertificate("is missing; start the peer with --keys".into())
            }
            Tls::AlertReceived(alert) => alert.into(),
            Tls::InvalidMessage(_) => Self::NotTls,
            Tls::DecryptError
            | Tls::PeerMisbehaved(_)
            | Tls::InappropriateMessage { .. }
            | Tls::InappropriateHandshakeMessage { .. } => Self::Tampered,
            other => Self::Other(other),
        }
    }
}

impl From<CertificateError> for TlsError {
    fn from(reason: CertificateError) -> Self {
        use CertificateError as Certificate;
        match reason {
            Certificate::Expired
            | Certificate::ExpiredContext { .. }
            | Certificate::NotValidYet
            | Certificate::NotValidYetContext { .. } => Self::Expired,
            Certificate::UnknownIssuer => Self::UnknownAuthority,
            // A bad signature usually means that the issuer is a different CA with the same name.
            Certificate::BadSignature => Self::UnknownAuthority,
            Certificate::NotValidForNameContext {
                expected,
                presented,
            } => {
                let names: Vec<_> = presented.iter().map(|name| strip_name_type(name)).collect();
                Self::BadCertificate(format!(
                    "is valid for {}, not for {}; connect to one of those names, or reissue it \
                     with this name (plurix cluster keys issue --host)",
                    names.join(", "),
                    expected.to_str()
                ))
            }
            Certificate::InvalidPurpose | Certificate::InvalidPurposeContext { .. } => {
                let remedy = "reissue it with plurix cluster keys issue --host";
                Self::BadCertificate(format!("is not valid for accepting connections; {remedy}"))
            }
            other => Self::BadCertificate(format!("is invalid: {other}")),
        }
    }
}

/// Extracts `node-1` from a name that rustls formats as `DnsName("node-1")`.
fn strip_name_type(name: &str) -> &str {
    let rest = name.split_once('(');
    let inside = rest.and_then(|(_, rest)| rest.strip_suffix(')'));
    inside.unwrap_or(name).trim_matches('"')
}

impl From<AlertDescription> for TlsError {
    fn from(alert: AlertDescription) -> Self {
        let reason = match alert {
            AlertDescription::UnknownCA => {
                "unknown certificate authority; issue both machines' keys from the same authority \
                 (plurix cluster keys issue)"
            }
            AlertDescription::CertificateExpired => {
                "the certificate has expired; renew it (plurix cluster keys issue), or check the clocks"
            }
            AlertDescription::CertificateRequired => "no certificate was presented; pass --keys",
            AlertDescription::BadCertificate
            | AlertDescription::UnsupportedCertificate
            | AlertDescription::CertificateUnknown
            | AlertDescription::AccessDenied => {
                "the certificate is invalid or unsupported; reissue it (plurix cluster keys issue)"
            }
            AlertDescription::BadRecordMac
            | AlertDescription::DecryptError
            | AlertDescription::DecodeError
            | AlertDescription::UnexpectedMessage
            | AlertDescription::IllegalParameter => return Self::Tampered,
            other => return Self::Other(rustls::Error::AlertReceived(other)),
        };
        Self::CertificateRejected(reason)
    }
}

impl From<io::Error> for TlsError {
    fn from(error: io::Error) -> Self {
        // The session reads from memory, so any I/O error originates in rustls.
        Self::Other(rustls::Error::General(error.to_string()))
    }
}

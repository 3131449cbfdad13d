//! The cluster's shared secret, and the HMAC proofs that authenticate peers with it.

use std::fmt;
use std::path::Path;

use hmac::{Hmac, KeyInit, Mac};
use plurix_wire::ClusterId;
use plurix_wire::handshake::{Nonce, Proof, transcript};
use sha2::Sha256;

use crate::keys::CredentialsError;

/// Minimum length of a secret. A shorter one could be brute-forced from a recorded handshake.
const MIN_SECRET_BYTES: usize = 16;

/// A cluster's shared secret. Its `Debug` output is redacted.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(Vec<u8>);

/// The side of a connection that produces a proof.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    Client,
    Server,
}

/// The values that bind a proof to one handshake, so that it cannot be replayed in another.
#[derive(Debug)]
pub(crate) struct ProofContext {
    /// The client's nonce.
    pub(crate) client: Nonce,
    /// The server's nonce.
    pub(crate) server: Nonce,
    /// The server's cluster.
    pub(crate) cluster: ClusterId,
    /// The TLS channel binding, or empty without TLS.
    pub(crate) channel_binding: Vec<u8>,
}

impl Secret {
    /// Creates a secret from `bytes`, which must be at least 16 bytes long.
    pub fn new(bytes: impl Into<Vec<u8>>) -> Result<Self, CredentialsError> {
        let bytes = bytes.into();
        if bytes.len() < MIN_SECRET_BYTES {
            return Err(CredentialsError(format!(
                "the secret has {} bytes, but at least {MIN_SECRET_BYTES} are required; generate \
                 one with: openssl rand -hex 32",
                bytes.len()
            )));
        }
        Ok(Self(bytes))
    }

    /// Reads the secret from a file, ignoring leading and trailing whitespace.
    pub fn from_file(path: &Path) -> Result<Self, CredentialsError> {
        let bytes = std::fs::read(path).map_err(|error| {
            let path = path.display();
            CredentialsError(format!("cannot read the secret file {path}: {error}"))
        })?;
        Self::new(bytes.trim_ascii())
    }

    /// Computes the proof that `side` sends to show that it knows the secret.
    pub(crate) fn proof(&self, side: Side, context: &ProofContext) -> Proof {
        self.mac(side, context).finalize().into_bytes().into()
    }

    /// Checks in constant time that `proof` is valid for `side`.
    pub(crate) fn verify(&self, side: Side, context: &ProofContext, proof: &Proof) -> bool {
        self.mac(side, context).verify_slice(proof).is_ok()
    }

    fn mac(&self, side: Side, context: &ProofContext) -> Hmac<Sha256> {
        let side = match side {
            Side::Client => b"client",
            Side::Server => b"server",
        };
        let (client, server) = (&context.client, &context.server);
        let cluster = context.cluster;
        let binding = &context.channel_binding;
        let transcript = transcript(side, client, server, cluster, binding);
        let mut mac =
            Hmac::<Sha256>::new_from_slice(&self.0).expect("HMAC takes a key of any length");
        mac.update(&transcript);
        mac
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

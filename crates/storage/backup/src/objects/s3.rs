//! Object store backed by an S3-compatible bucket.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::Duration;
use std::{env, thread};

use rusty_s3::actions::{CreateMultipartUpload, ListObjectsV2};
use rusty_s3::{Credentials, S3Action, UrlStyle};
use ureq::http::{Response, StatusCode};
use ureq::tls::{Certificate, RootCerts, TlsConfig};
use ureq::{Agent, Body};
use url::Url;

use super::{ObjectStore, timed_out};

/// Part size of a multipart upload, which is used for larger objects. Each part is buffered in
/// memory.
const PART_BYTES: u64 = 16 << 20;
/// S3's limit on the number of parts of an object.
const MAX_PARTS: u64 = 10_000;
/// Lifetime of a signed request.
const SIGNATURE_TTL: Duration = Duration::from_secs(3600);
/// Maximum number of attempts per request.
const MAX_ATTEMPTS: u32 = 4;
/// Delay before the first retry. It doubles after each attempt.
const INITIAL_BACKOFF: Duration = Duration::from_millis(250);
/// Limit on the total time to transfer one part or listing, as a multiple of the inactivity
/// timeout.
const TIMEOUTS_PER_BODY: u32 = 30;
/// Maximum number of bytes that are read from an XML or error response.
const MAX_TEXT_BYTES: u64 = 16 << 20;

/// The objects under one key prefix of a bucket.
pub(super) struct Bucket {
    bucket: rusty_s3::Bucket,
    credentials: Option<Credentials>,
    /// The key prefix, with a trailing slash unless it is empty.
    prefix: String,
    agent: Agent,
    timeout: Duration,
}

/// The method and body of an HTTP request.
#[derive(Clone, Copy)]
enum Request<'a> {
    Get,
    /// A `GET` of a whole object. It has no total timeout, because objects can be arbitrarily
    /// large.
    Download,
    Delete,
    Put(&'a [u8]),
    Post(&'a [u8]),
}

impl Bucket {
    /// Creates a client with the endpoint, region and credentials from the `AWS_*` environment
    /// variables.
    pub(super) fn from_environment(
        name: &str,
        prefix: &str,
        timeout: Duration,
    ) -> io::Result<Self> {
        let variable = |names: &[&str]| names.iter().find_map(|name| env::var(name).ok());
        let region = variable(&["AWS_REGION", "AWS_DEFAULT_REGION"]);
        let region = region.unwrap_or_else(|| "us-east-1".to_owned());
        let endpoint = variable(&["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"]);
        let style = match endpoint {
            Some(_) => UrlStyle::Path,
            None => UrlStyle::VirtualHost,
        };
        let endpoint = endpoint.unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com"));
        let url = Url::parse(&endpoint).map_err(|error| invalid_endpoint(&endpoint, error))?;
        let is_encrypted = url.scheme() == "https";
        let bucket = rusty_s3::Bucket::new(url, style, name.to_owned(), region);
        Ok(Self {
            bucket: bucket.map_err(|error| invalid_endpoint(&endpoint, error))?,
            credentials: Credentials::from_env(),
            prefix: match prefix {
                "" => String::new(),
                _ => format!("{prefix}/"),
            },
            agent: http_agent(is_encrypted, timeout)?,
            timeout,
        })
    }

    fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    /// Sends a request, and retries transient failures with exponential backoff.
    fn send(&self, request: Request<'_>, url: &Url) -> io::Result<Response<Body>> {
        let mut backoff = INITIAL_BACKOFF;
        for _ in 1..MAX_ATTEMPTS {
            match self.send_once(request, url) {
                Ok(response) if !is_transient(response.status()) => return check_status(response),
                // Do not retry after a timeout, so that a shutdown is delayed by at most one
                // timeout.
                Err(error) if error.kind() == io::ErrorKind::TimedOut => return Err(error),
                // Only the error of the last attempt is reported.
                _ => thread::sleep(backoff),
            }
            backoff *= 2;
        }
        check_status(self.send_once(request, url)?)
    }

    fn send_once(&self, request: Request<'_>, url: &Url) -> io::Result<Response<Body>> {
        let url = url.as_str();
        let response = match request {
            Request::Get => self.agent.get(url).call(),
            Request::Download => {
                let config = self.agent.get(url).config();
                config.timeout_recv_body(None).build().call()
            }
            Request::Delete => self.agent.delete(url).call(),
            Request::Put(bytes) => self.agent.put(url).send(bytes),
            Request::Post(bytes) => self.agent.post(url).send(bytes),
        };
        response.map_err(|error| match error {
            ureq::Error::Timeout(_) => timed_out(self.timeout),
            error => error.into_io(),
        })
    }

    /// Uploads a large object with a multipart upload.
    fn put_multipart(&self, key: &str, bytes: &mut dyn Read, length: u64) -> io::Result<()> {
        let bucket = &self.bucket;
        let credentials = self.credentials.as_ref();
        let create = bucket.create_multipart_upload(credentials, key);
        let created = read_text(self.send(Request::Post(&[]), &create.sign(SIGNATURE_TTL))?)?;
        let created = CreateMultipartUpload::parse_response(&created).map_err(io::Error::other)?;
        let id = created.upload_id();
        let part_bytes = PART_BYTES.max(length.div_ceil(MAX_PARTS));
        let mut send = || -> io::Result<()> {
            let (mut remaining, mut etags) = (length, Vec::new());
            while remaining > 0 {
                let part = read_part(bytes, remaining.min(part_bytes))?;
                remaining -= part.len() as u64;
                let number = etags.len() as u16 + 1;
                let upload = bucket.upload_part(credentials, key, number, id);
                let sent = self.send(Request::Put(&part), &upload.sign(SIGNATURE_TTL))?;
                let tag = sent.headers().get("etag").and_then(|tag| tag.to_str().ok());
                etags.push(tag.unwrap_or_default().to_owned());
            }
            let etags = etags.iter().map(String::as_str);
            let complete = bucket.complete_multipart_upload(credentials, key, id, etags);
            let url = complete.sign(SIGNATURE_TTL);
            let parts = complete.body().map_err(io::Error::other)?;
            // S3 can report an error in the body of a 200 response.
            match read_text(self.send(Request::Post(parts.as_bytes()), &url)?)? {
                body if body.contains("<Error>") => Err(io::Error::other(error_message(&body))),
                _ => Ok(()),
            }
        };
        send().inspect_err(|_| {
            let abort = bucket.abort_multipart_upload(credentials, key, id);
            // Best effort: if the abort fails, the bucket's administrator must remove the parts.
            let _ = self.send_once(Request::Delete, &abort.sign(SIGNATURE_TTL));
        })
    }
}

impl ObjectStore for Bucket {
    fn put(&self, name: &str, bytes: &mut dyn Read, length: u64) -> io::Result<()> {
        let key = self.key(name);
        if length > PART_BYTES {
            return self.put_multipart(&key, bytes, length);
        }
        let put = self.bucket.put_object(self.credentials.as_ref(), &key);
        let all = read_part(bytes, length)?;
        self.send(Request::Put(&all), &put.sign(SIGNATURE_TTL))
            .map(drop)
    }

    fn get(&self, name: &str, into: &mut dyn Write) -> io::Result<()> {
        let key = self.key(name);
        let get = self.bucket.get_object(self.credentials.as_ref(), &key);
        let response = self.send(Request::Download, &get.sign(SIGNATURE_TTL))?;
        io::copy(&mut response.into_body().into_reader(), into).map(drop)
    }

    fn list(&self, folder: &str) -> io::Result<BTreeMap<String, u64>> {
        let (mut names, mut next) = (BTreeMap::new(), None::<String>);
        loop {
            let mut list = self.bucket.list_objects_v2(self.credentials.as_ref());
            list.with_prefix(self.key(&format!("{folder}/")));
            if let Some(next) = next.take() {
                list.with_continuation_token(next);
            }
            let page = read_text(self.send(Request::Get, &list.sign(SIGNATURE_TTL))?)?;
            let page = ListObjectsV2::parse_response(&page).map_err(io::Error::other)?;
            for object in page.contents {
                if let Some(name) = object.key.strip_prefix(&self.prefix) {
                    let missing =
                        || io::Error::other(format!("the listing omits the size of {name}"));
                    names.insert(name.to_owned(), object.size.ok_or_else(missing)?);
                }
            }
            next = page.next_continuation_token;
            if next.is_none() {
                return Ok(names);
            }
        }
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let key = self.key(name);
        let remove = self.bucket.delete_object(self.credentials.as_ref(), &key);
        self.send(Request::Delete, &remove.sign(SIGNATURE_TTL))
            .map(drop)
    }
}

/// Creates an HTTP client. For HTTPS, it trusts the system's root certificates.
fn http_agent(is_encrypted: bool, timeout: Duration) -> io::Result<Agent> {
    let mut config = Agent::config_builder()
        .http_status_as_error(false)
        .timeout_resolve(Some(timeout))
        .timeout_send_body(Some(timeout.saturating_mul(TIMEOUTS_PER_BODY)))
        .timeout_recv_body(Some(timeout.saturating_mul(TIMEOUTS_PER_BODY)))
        .timeout_connect(Some(timeout))
        .timeout_per_read(Some(timeout))
        .timeout_per_write(Some(timeout));
    if is_encrypted {
        let found = rustls_native_certs::load_native_certs();
        if let (true, Some(error)) = (found.certs.is_empty(), found.errors.into_iter().next()) {
            return Err(io::Error::other(error));
        }
        let roots = found.certs.iter().map(|root| Certificate::from_der(root));
        let roots: Vec<_> = roots.map(|root| root.to_owned()).collect();
        #[expect(deprecated, reason = "see docs/security.md")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let tls = TlsConfig::builder()
            .root_certs(RootCerts::new_with_certs(&roots))
            .unversioned_rustls_crypto_provider(provider);
        config = config.tls_config(tls.build());
    }
    Ok(config.build().new_agent())
}

fn invalid_endpoint(endpoint: &str, error: impl std::fmt::Display) -> io::Error {
    io::Error::other(format!("invalid S3 endpoint {endpoint}: {error}"))
}

/// Whether a request that failed with `status` is worth retrying.
fn is_transient(status: StatusCode) -> bool {
    status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS
}

fn check_status(response: Response<Body>) -> io::Result<Response<Body>> {
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    let body = read_text(response).unwrap_or_default();
    let kind = match status {
        StatusCode::NOT_FOUND => io::ErrorKind::NotFound,
        StatusCode::FORBIDDEN | StatusCode::UNAUTHORIZED => io::ErrorKind::PermissionDenied,
        _ => io::ErrorKind::Other,
    };
    let message = error_message(&body);
    let message = format!("the object store returned {status}: {message}");
    Err(io::Error::new(kind, message))
}

/// Extracts the `<Message>` element of an S3 error response.
fn error_message(body: &str) -> &str {
    let begin = body.split_once("<Message>").map(|(_, rest)| rest);
    let message = begin.and_then(|rest| rest.split_once("</Message>"));
    message.map_or("no error message", |(message, _)| message)
}

fn read_text(response: Response<Body>) -> io::Result<String> {
    let mut text = String::new();
    let reader = response.into_body().into_reader();
    reader.take(MAX_TEXT_BYTES).read_to_string(&mut text)?;
    Ok(text)
}

/// Reads exactly `length` bytes.
fn read_part(bytes: &mut dyn Read, length: u64) -> io::Result<Vec<u8>> {
    let mut part = Vec::with_capacity(length as usize);
    bytes.take(length).read_to_end(&mut part)?;
    match part.len() as u64 == length {
        true => Ok(part),
        false => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

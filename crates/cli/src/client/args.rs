//! Options shared by the commands that connect to a page server: its address, and the credentials
//! to authenticate with.

use std::any::TypeId;
use std::ffi::OsString;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering};

use clap::Args;
use clap::builder::{OsStringValueParser, TypedValueParser};
use plurix::net::{Address, Credentials, Secret};

use crate::output;

/// Set in the members of `plurix run`, which has already warned about `--insecure-plain`.
pub(crate) static IS_LAUNCHED: AtomicBool = AtomicBool::new(false);
const PLAIN_WARNING: &str =
    "warning: --insecure-plain: traffic between machines can be read and modified";

#[derive(Debug, Args)]
pub(crate) struct ConnectArgs {
    /// Address of the page server: HOST:PORT or unix:PATH.
    #[arg(long = "join", value_name = "ADDR")]
    pub(crate) address: Address,
    #[command(flatten)]
    pub(crate) security: SecurityArgs,
}

/// Options of a command that queries a page server and prints the result.
#[derive(Debug, Args)]
pub(crate) struct QueryArgs {
    #[command(flatten)]
    pub(crate) server: ConnectArgs,
    /// Print JSON.
    #[arg(long)]
    pub(crate) json: bool,
}

/// Options for authenticating and encrypting connections.
#[derive(Debug, Clone, Args)]
pub(crate) struct SecurityArgs {
    /// Directory with this machine's TLS keys, from 'plurix cluster keys issue'. Enables mutual TLS
    /// on TCP connections. Required between machines.
    #[arg(long, global = true, value_name = "DIR", env = "PLURIX_KEYS")]
    keys: Option<PathBuf>,
    /// File with the cluster's shared secret: at least 16 bytes, identical on every machine
    /// [default: the secret in the --keys directory].
    #[arg(long, global = true, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// Allow unencrypted connections between machines. Anyone on the network path can read and
    /// modify the traffic.
    #[arg(long, global = true)]
    insecure_plain: bool,
}

impl ConnectArgs {
    /// Loads the credentials for authenticating to the page server.
    pub(crate) fn credentials(&self) -> anyhow::Result<Credentials> {
        self.security.load_credentials()
    }
}

impl SecurityArgs {
    /// Returns these options as environment variables for a job's worker processes.
    pub(crate) fn environment(&self) -> Vec<(&'static str, OsString)> {
        use plurix_jobs::environment::{KEYS, PLAIN, SECRET};
        let path = |name, path: &Option<PathBuf>| {
            Some((name, std::path::absolute(path.as_ref()?).ok()?.into()))
        };
        let keys = path(KEYS, &self.keys);
        let secret = path(SECRET, &self.secret_file);
        let plain = self.insecure_plain.then(|| (PLAIN, "1".into()));
        [keys, secret, plain].into_iter().flatten().collect()
    }

    /// Warns if all users can access the secret or replace the CA certificate.
    fn warn_if_exposed(&self) {
        let in_keys = |name| self.keys.as_ref().map(|it| it.join(name));
        let secret = self.secret_file.clone().or(in_keys("secret"));
        for (path, access) in [(secret, 0o006), (in_keys("authority.pem"), 0o002)] {
            if let Some(path) = path
                && path.metadata().is_ok_and(|it| it.mode() & access != 0)
            {
                let path = path.display();
                output::eprint_line(format_args!(
                    "warning: the permissions of {path} can let any user join the cluster and run \
                     code; restrict them with: chmod o= {path}"
                ));
            }
        }
    }

    /// Loads the keys and the secret. Warns if encryption is off or the certificate expires soon.
    pub(crate) fn load_credentials(&self) -> anyhow::Result<Credentials> {
        static CHECK: Once = Once::new();
        static WARN: Once = Once::new();
        let mut credentials = match &self.keys {
            Some(dir) => Credentials::from_dir(dir)?,
            None => Credentials::default(),
        };
        if let Some(file) = &self.secret_file {
            credentials.secret = Some(Secret::from_file(file)?);
        }
        credentials.insecure_plain = self.insecure_plain;
        CHECK.call_once(|| self.warn_if_exposed());
        WARN.call_once(|| match &credentials.keys {
            None if self.insecure_plain && !IS_LAUNCHED.load(Ordering::Relaxed) => {
                output::eprint_line(PLAIN_WARNING)
            }
            None => {}
            Some(keys) => {
                if let Some(days) = keys.expires_in_days() {
                    output::eprint_line(format_args!(
                        "warning: this machine's certificate expires in {days} days; renew it \
                         with 'plurix cluster keys issue --force'"
                    ));
                }
            }
        });
        Ok(credentials)
    }
}

/// Lets all address options take a socket path that is not UTF-8, in its percent-encoded form.
pub(crate) fn accept_any_socket_path(command: clap::Command) -> clap::Command {
    let parse = |raw: OsString| {
        let chunks = raw.as_encoded_bytes().utf8_chunks();
        let parts = chunks.flat_map(|chunk| {
            let escapes = chunk.invalid().iter().map(|byte| format!("%{byte:02X}"));
            std::iter::once(chunk.valid().to_owned()).chain(escapes)
        });
        parts.collect::<String>().parse::<Address>()
    };
    let command = command.mut_args(|option| {
        if option.get_value_parser().type_id() == TypeId::of::<Address>() {
            return option.value_parser(OsStringValueParser::new().try_map(parse));
        }
        option
    });
    command.mut_subcommands(accept_any_socket_path)
}

//! What every command needs that speaks to a page server: where it is, and what is shown to the other
//! side.

use std::path::PathBuf;

use clap::Args;
use plurix::net::{Address, Credentials, Secret};

use crate::output;

#[derive(Debug, Args)]
pub(crate) struct ConnectArgs {
    /// The page server: HOST:PORT, or unix:PATH.
    #[arg(long = "join", value_name = "ADDR")]
    pub(crate) address: Address,
    #[command(flatten)]
    pub(crate) protection: SecurityArgs,
}

/// A page server, and how to print what it says.
#[derive(Debug, Args)]
pub(crate) struct QueryArgs {
    #[command(flatten)]
    pub(crate) contact: ConnectArgs,
    /// Print JSON.
    #[arg(long)]
    pub(crate) json: bool,
}

/// What protects the connections between machines.
#[derive(Debug, Clone, Args)]
pub(crate) struct SecurityArgs {
    /// This machine's keys, from 'plurix keys issue': connections over TCP are protected by TLS, and let
    /// in nobody else; needed between machines.
    #[arg(long, global = true, value_name = "DIR", env = "PLURIX_KEYS")]
    keys: Option<PathBuf>,
    /// The cluster's shared secret: a file of at least 16 bytes, the same on every machine [default: that
    /// in the directory of keys].
    #[arg(long, global = true, value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// Allow connections between machines without keys: everybody between them can read and change what
    /// is said there.
    #[arg(long, global = true)]
    insecure_plain: bool,
}

impl ConnectArgs {
    /// What is shown to the page server.
    pub(crate) fn credentials(&self) -> anyhow::Result<Credentials> {
        self.protection.load_credentials()
    }
}

impl SecurityArgs {
    /// The same for the processes of programs, as they are told it.
    pub(crate) fn environment(&self) -> Vec<(&'static str, std::ffi::OsString)> {
        use plurix_programs::environment::{KEYS, PLAIN, SECRET};
        let path = |name, path: &Option<PathBuf>| {
            let path = path
                .as_ref()
                .and_then(|path| std::path::absolute(path).ok());
            path.map(|path| (name, path.into()))
        };
        let plain = self.insecure_plain.then(|| (PLAIN, "1".into()));
        let all = [
            path(KEYS, &self.keys),
            path(SECRET, &self.secret_file),
            plain,
        ];
        all.into_iter().flatten().collect()
    }

    /// What is shown to the other side; says if something is wrong with it.
    pub(crate) fn load_credentials(&self) -> anyhow::Result<Credentials> {
        let mut credentials = match &self.keys {
            Some(dir) => Credentials::from_dir(dir)?,
            None => Credentials::default(),
        };
        if let Some(file) = &self.secret_file {
            credentials.secret = Some(Secret::from_file(file)?);
        }
        credentials.insecure_plain = self.insecure_plain;
        match &credentials.keys {
            None if self.insecure_plain => output::eprint_line(
                "warning: --insecure-plain: what is said to other machines can be read and changed on the way",
            ),
            None => {}
            Some(keys) => {
                if let Some(days) = keys.expires_in_days() {
                    output::eprint_line(format_args!(
                        "warning: this machine's certificate ends in {days} days; make a new one with: \
                         plurix keys issue --force"
                    ));
                }
            }
        }
        Ok(credentials)
    }
}

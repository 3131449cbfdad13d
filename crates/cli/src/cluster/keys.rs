//! `plurix cluster keys`: creates a cluster's certificate authority, issues machine keys, and
//! inspects certificates. These commands work offline.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use plurix::net::keys::{Authority, Certificate, Machine};
use serde::Serialize;

use crate::units::format_date;
use crate::{Exit, output};

const EXAMPLES: &str = "\
Examples:
  plurix cluster keys init authority
      Run once per cluster, and keep the directory private
  plurix cluster keys issue authority --name node-1 --host node-1.example --host 10.0.0.1 --out node-1
      Run once per machine; copy the directory node-1 to that machine and pass it as --keys
  plurix cluster keys issue authority --name operator --out operator
      Issue client-only keys, for a machine that accepts no connections
  plurix cluster keys show node-1";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Options {
    #[command(subcommand)]
    what: Action,
    /// Print JSON.
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Create a cluster's certificate authority (CA) and shared secret.
    Init {
        /// Directory in which to create the CA.
        dir: PathBuf,
        /// Validity period of the CA, in days.
        #[arg(long, value_name = "N", default_value_t = 3650, value_parser = days_parser())]
        days: u32,
        /// Replace an existing CA. This invalidates all keys that it has issued.
        #[arg(long)]
        force: bool,
    },
    /// Issue a key and a certificate for a machine.
    Issue {
        /// Directory of the CA.
        authority: PathBuf,
        /// Human-readable name of the machine.
        #[arg(long)]
        name: String,
        /// Host name or IP address at which the machine is reached. May be repeated. Stations of a
        /// team connect to each other by IP address.
        #[arg(long, value_name = "HOST")]
        host: Vec<String>,
        /// Output directory [default: a subdirectory of the CA's directory, named after the
        /// machine].
        #[arg(long, value_name = "DIR")]
        out: Option<PathBuf>,
        /// Validity period in days, limited to that of the CA.
        #[arg(long, value_name = "N", default_value_t = 365, value_parser = days_parser())]
        days: u32,
        /// Replace existing keys.
        #[arg(long)]
        force: bool,
    },
    /// Show a certificate's name, hosts and expiry date.
    Show {
        /// Certificate file or key directory.
        path: PathBuf,
    },
}

fn days_parser() -> clap::builder::RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(1..=36_500)
}

/// JSON output of all `keys` subcommands.
#[derive(Debug, Serialize)]
struct Output<'a> {
    path: String,
    #[serde(flatten)]
    certificate: &'a Certificate,
}

/// Creates, issues or reads a certificate, and prints its properties.
pub(crate) fn run(options: &Options) -> anyhow::Result<Exit> {
    let (path, certificate) = match &options.what {
        Action::Init { dir, days, force } => {
            let authority = Authority::init(dir, *days, *force)?;
            (dir.clone(), authority.certificate().clone())
        }
        Action::Issue {
            authority,
            name,
            host,
            out,
            days,
            force,
        } => {
            let machine = Machine {
                name: name.clone(),
                hosts: host.clone(),
                days: *days,
            };
            let out = match out {
                Some(out) => out.clone(),
                None => default_key_dir(authority, name)?,
            };
            let issued = Authority::open(authority)?.issue(&machine, &out, *force)?;
            (out, issued)
        }
        Action::Show { path } => {
            let file = certificate_path(path);
            let certificate = Certificate::from_file(&file)?;
            (file, certificate)
        }
    };
    let output = Output {
        path: path.display().to_string(),
        certificate: &certificate,
    };
    output::print_result(options.json, &output, print_text)
}

/// Returns the default directory for a machine's keys, inside the CA's directory.
fn default_key_dir(authority: &Path, name: &str) -> anyhow::Result<PathBuf> {
    anyhow::ensure!(
        !name.contains('/') && !name.starts_with('.'),
        "'{name}' is not a valid directory name; specify a directory with --out"
    );
    Ok(authority.join(name))
}

/// Resolves `path`, a certificate file or a key directory, to a certificate file.
fn certificate_path(path: &Path) -> PathBuf {
    if !path.is_dir() {
        return path.to_owned();
    }
    let machine = path.join("machine.pem");
    if machine.exists() {
        machine
    } else {
        path.join("authority.pem")
    }
}

/// Prints one line for each property of the certificate.
fn print_text(Output { path, certificate }: &Output<'_>) {
    let hosts = if certificate.is_authority {
        "none (certificate authority)".to_owned()
    } else if certificate.hosts.is_empty() {
        "none (client only)".to_owned()
    } else {
        certificate.hosts.join(", ")
    };
    let at = |seconds| format_date(Duration::from_secs(seconds));
    let from = at(certificate.not_before);
    let to = at(certificate.not_after);
    output::print_line(format_args!("file      {path}"));
    output::print_line(format_args!("name      {}", certificate.name));
    output::print_line(format_args!("issuer    {}", certificate.issuer));
    output::print_line(format_args!("serial    {}", certificate.serial));
    output::print_line(format_args!("hosts     {hosts}"));
    output::print_line(format_args!("valid     {from} to {to}"));
}

//! `plurix doctor`: checks whether hosts can run jobs.

use clap::Args;
use plurix_launcher::doctor::{HostReport, Status, check, probe};
use plurix_launcher::hosts::Hosts;
use serde::Serialize;

use crate::{Exit, output};

const EXAMPLES: &str = "\
Examples:
  plurix doctor
      (checks this host)
  plurix doctor --hosts a,b,c";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Options {
    /// Check these hosts, or those in @FILE, over SSH [default: the nodes of the Slurm allocation,
    /// or else only this machine].
    #[arg(long, value_name = "HOST,...", value_delimiter = ',')]
    hosts: Vec<String>,
    /// Remote shell, called as `COMMAND HOST ARGS...` [default: ssh in batch mode].
    #[arg(long, value_name = "COMMAND")]
    ssh: Option<String>,
    /// Print the results as JSON.
    #[arg(long)]
    json: bool,
    /// Try the kernel's features in this process.
    #[arg(long, hide = true)]
    probe: bool,
}

#[derive(Debug, Serialize)]
struct Report {
    /// Number of failed checks.
    failed: usize,
    hosts: Vec<HostReport>,
}

/// Checks the hosts and prints the results. Fails if a check has failed.
pub(crate) fn run(options: &Options) -> anyhow::Result<Exit> {
    if options.probe {
        return output::print_result(true, &probe(), |_| {});
    }

    let listed = Hosts::listed(&options.hosts, options.ssh.clone())?;
    let hosts = check(listed)?;
    let checks = hosts.iter().flat_map(|it| &it.checks);
    let failed = checks.filter(|it| it.status == Status::Failed).count();
    output::print_result(options.json, &Report { failed, hosts }, print)?;
    Ok(if failed > 0 { Exit::Failed } else { Exit::Done })
}

/// Prints the checks of each host, and the number of failures.
fn print(report: &Report) {
    for HostReport { host, checks } in &report.hosts {
        output::print_line(host);
        for check in checks {
            let status = match check.status {
                Status::Ok => "ok",
                Status::Warning => "warning",
                Status::Failed => "FAILED",
            };
            let line = format!("  {status:7}  {:23}  {}", check.name, check.detail);
            output::print_line(line.trim_end());
        }
    }
    output::print_line(match report.failed {
        0 => "no check failed".to_owned(),
        1 => "1 check failed".to_owned(),
        count => format!("{count} checks failed"),
    });
}

//! The options of `srun` that the stand-in implements. See `srun(1)` for their meanings.

use std::ffi::OsString;
use std::num::NonZeroUsize;
use std::path::PathBuf;

use clap::Parser;
use clap::error::{ContextKind, ErrorKind};

use crate::Unsupported;

#[derive(Debug, Parser)]
#[command(no_binary_name = true, disable_help_flag = true)]
#[command(args_override_self = true)]
pub(crate) struct Options {
    #[arg(short = 'n', long)]
    pub(crate) ntasks: Option<NonZeroUsize>,
    #[arg(long, alias = "tasks-per-node")]
    pub(crate) ntasks_per_node: Option<NonZeroUsize>,
    #[arg(short = 'c', long)]
    pub(crate) cpus_per_task: Option<NonZeroUsize>,
    #[arg(short = 'w', long)]
    pub(crate) nodelist: Option<String>,
    #[arg(long)]
    pub(crate) jobid: Option<String>,

    #[arg(long, alias = "exclusive")]
    pub(crate) exact: bool,
    #[arg(long)]
    pub(crate) whole: bool,
    #[arg(long, alias = "external-launcher")]
    pub(crate) overlap: bool,
    #[arg(short = 'O', long)]
    pub(crate) overcommit: bool,
    /// The memory of the step, in MiB.
    #[arg(long, value_parser = parse_mebibytes)]
    pub(crate) mem: Option<usize>,
    /// The memory of the step for each of its CPUs, in MiB.
    #[arg(long, value_parser = parse_mebibytes)]
    pub(crate) mem_per_cpu: Option<usize>,
    #[arg(long, alias = "cpu_bind", value_parser = ["none", "no", "cores", "threads", "rank"])]
    pub(crate) cpu_bind: Option<String>,

    #[arg(short = 'i', long)]
    pub(crate) input: Option<String>,
    #[arg(short = 'o', long)]
    pub(crate) output: Option<String>,
    #[arg(short = 'e', long)]
    pub(crate) error: Option<String>,
    #[arg(long, value_parser = ["append", "truncate"])]
    pub(crate) open_mode: Option<String>,
    #[arg(short = 'l', long)]
    pub(crate) label: bool,
    #[arg(short = 'u', long)]
    pub(crate) unbuffered: bool,

    #[arg(long)]
    pub(crate) mpi: Option<String>,
    #[arg(short = 'K', long, num_args = 0..=1, require_equals = true, default_missing_value = "1")]
    pub(crate) kill_on_bad_exit: Option<u8>,
    #[arg(short = 'D', long)]
    pub(crate) chdir: Option<PathBuf>,
    #[arg(short = 'J', long)]
    pub(crate) job_name: Option<String>,
    #[arg(long)]
    pub(crate) export: Option<String>,

    #[command(flatten)]
    _ignored: Ignored,
    #[arg(required = true, trailing_var_arg = true)]
    pub(crate) command: Vec<OsString>,
}

/// Options that have no effect on one node, or that only tune the placement of the tasks.
#[derive(Debug, clap::Args)]
struct Ignored {
    #[arg(short = 'N', long, value_parser = ["1", "1-1"])]
    nodes: Option<String>,
    #[arg(short = 'm', long)]
    distribution: Option<String>,
    #[arg(long)]
    hint: Option<String>,
    #[arg(long)]
    threads_per_core: Option<String>,
    #[arg(short = 'k', long)]
    no_kill: bool,
    #[arg(short = 'Q', long)]
    quiet: bool,
}

impl Options {
    /// Parses the `arguments` of `srun`, without the name of the command.
    pub(crate) fn parse(arguments: &[OsString]) -> Result<Self, Unsupported> {
        Self::try_parse_from(attach_value_of_k(arguments)).map_err(|error| {
            let argument = error.get(ContextKind::InvalidArg).map(ToString::to_string);
            let argument = argument.unwrap_or_default();
            // Clap appends the name of the option's value.
            let option = argument.split([' ', '[']).next().unwrap_or_default();
            match error.kind() {
                ErrorKind::MissingRequiredArgument => Unsupported("it names no program".to_owned()),
                ErrorKind::UnknownArgument => {
                    Unsupported::feature(format_args!("its option {option}"))
                }
                _ => Unsupported::feature(format_args!("its value of {option}")),
            }
        })
    }
}

/// Rewrites `-K1` as `-K=1`, which clap requires for an optional value. Only leading options are
/// rewritten, because a later argument may belong to the program.
fn attach_value_of_k(arguments: &[OsString]) -> Vec<OsString> {
    let mut rewritten = arguments.to_vec();
    for argument in &mut rewritten {
        match argument.to_str() {
            Some("-K0") => *argument = "-K=0".into(),
            Some("-K1") => *argument = "-K=1".into(),
            Some(text) if text.starts_with('-') || text.parse::<u32>().is_ok() => {}
            _ => break,
        }
    }
    rewritten
}

/// Parses a size with an optional unit, such as `4G`. The default unit is MiB.
fn parse_mebibytes(text: &str) -> Result<usize, String> {
    let digits = text.trim_end_matches(char::is_alphabetic);
    let number: usize = digits.parse().map_err(|_| "not a number")?;
    match &*text[digits.len()..].to_ascii_uppercase() {
        "K" | "KB" => Ok(number.div_ceil(1 << 10)),
        "" | "M" | "MB" => Ok(number),
        "G" | "GB" => Ok(number.saturating_mul(1 << 10)),
        "T" | "TB" => Ok(number.saturating_mul(1 << 20)),
        _ => Err("unknown unit".to_owned()),
    }
}

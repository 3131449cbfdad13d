//! `plurix completions` and `plurix man`: generate shell completions and manual pages from the clap
//! definition.

use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::{Args, Command};
use clap_complete::Shell;

use crate::{Exit, output};

const COMPLETIONS_EXAMPLES: &str = "\
Examples:
  plurix completions bash > ~/.local/share/bash-completion/completions/plurix
  plurix completions zsh > ~/.zfunc/_plurix
  plurix completions fish > ~/.config/fish/completions/plurix.fish";

const MAN_EXAMPLES: &str = "\
Example:
  plurix man ~/.local/share/man/man1 && man plurix-page-server";

#[derive(Debug, Args)]
#[command(after_help = COMPLETIONS_EXAMPLES)]
pub(crate) struct CompletionsOptions {
    /// Shell to generate completions for.
    shell: Shell,
}

#[derive(Debug, Args)]
#[command(after_help = MAN_EXAMPLES)]
pub(crate) struct ManOptions {
    /// Output directory. Created if it does not exist.
    dir: PathBuf,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(crate) fn completions(options: &CompletionsOptions) -> anyhow::Result<Exit> {
    let mut script = Vec::new();
    let mut cli = super::definition();
    clap_complete::generate(options.shell, &mut cli, "plurix", &mut script);
    output::print_bytes(&script);
    Ok(Exit::Done)
}

pub(crate) fn man(options: &ManOptions) -> anyhow::Result<Exit> {
    let dir = &options.dir;
    std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let mut pages = Vec::new();
    write_man_pages(super::definition(), "plurix", dir, &mut pages)?;
    let summary = format!("wrote {} pages to {}", pages.len(), dir.display());
    let json = serde_json::json!({ "pages": pages });
    output::print_result(options.json, &json, |_| output::print_line(summary))
}

/// Writes the manual pages of `command` and, recursively, of its subcommands.
fn write_man_pages(
    command: Command,
    name: &str,
    dir: &Path,
    pages: &mut Vec<String>,
) -> anyhow::Result<()> {
    for sub in command.get_subcommands() {
        let sub_name = format!("{name}-{}", sub.get_name());
        write_man_pages(sub.clone(), &sub_name, dir, pages)?;
    }
    // clap needs a `&'static str`. The leak is harmless in this short-lived command.
    let title: &'static str = name.to_owned().leak();
    let path = dir.join(format!("{name}.1"));
    let mut text = Vec::new();
    clap_mangen::Man::new(command.name(title)).render(&mut text)?;
    output::write_file(&path, text)?;
    pages.push(path.display().to_string());
    Ok(())
}

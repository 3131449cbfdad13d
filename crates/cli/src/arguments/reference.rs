//! Generates the guide's command reference from the clap definition, and checks that it is current.

use clap::{Arg, Args, Command};

use super::help::GROUPS;
use crate::backup::BackupArgs;
use crate::client::args::SecurityArgs;
use crate::executable::StartOptions;
use crate::logging::LogArgs;
use crate::research::TeamArguments;
use crate::run;
use crate::server_settings::ServerSettings;

const WIDTH: usize = 100;
const INTRODUCTION: &str = "\
# Command reference

<!-- Generated. Update it with: PLURIX_UPDATE_DOCS=1 cargo test -p plurix-cli --bin plurix -->

`plurix COMMAND --help` prints the same information with examples. Every command accepts the
[logging options](#logging-options).
";

/// Options that several commands share: a heading, and the description of each option.
type Shared = (&'static str, Vec<String>);

fn shared<A: Args>(heading: &'static str) -> Shared {
    let mut command = A::augment_args(Command::new("shared"));
    command.build();
    (heading, describe_options(&command))
}

fn describe_options(command: &Command) -> Vec<String> {
    let is_listed = |option: &&Arg| !option.is_hide_set() && option.get_id() != "help";
    let options = command.get_arguments().filter(is_listed);
    options.map(describe).collect()
}

fn describe(option: &Arg) -> String {
    let short = option.get_short().map(|letter| format!("`-{letter}`, "));
    let help = option.get_help().unwrap_or_default();
    let mut text = format!("- {}`{option}`: {help}.", short.unwrap_or_default());
    if !option.get_action().takes_values() {
        return text;
    }
    for value in option.get_possible_values() {
        if let Some(help) = value.get_help() {
            text += &format!(" `{}`: {help}.", value.get_name());
        } else if !text.contains(&format!("`{}`", value.get_name())) {
            let values = option.get_possible_values();
            let names = values.iter().map(|it| format!("`{}`", it.get_name()));
            text += &format!(" One of {}.", names.collect::<Vec<_>>().join(", "));
        }
    }
    for value in option.get_default_values() {
        text += &format!(" Default: `{}`.", value.display());
    }
    if let Some(variable) = option.get_env() {
        text += &format!(" Environment variable: `{}`.", variable.display());
    }
    text
}

/// Wraps a paragraph or a list item.
fn wrap(text: &str) -> String {
    let indent = if text.starts_with("- ") { "  " } else { "" };
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() < WIDTH => *line += &format!(" {word}"),
            Some(_) => lines.push(format!("{indent}{word}")),
            None => lines.push(word.to_owned()),
        }
    }
    lines.join("\n") + "\n"
}

/// Lists `options`, with a link instead of each complete group of `shared`.
fn list(mut options: Vec<String>, shared: &[Shared]) -> String {
    for (heading, group) in shared {
        if group.iter().all(|option| options.contains(option)) {
            options.retain(|option| !group.contains(option));
            let anchor = heading.to_lowercase().replace(' ', "-");
            options.push(format!("- [{heading}](#{anchor})"));
        }
    }
    let items: String = options.iter().map(|option| wrap(option)).collect();
    if items.is_empty() {
        return items;
    }
    format!("\n{items}")
}

/// Documents `command` and its subcommands, without the options that it inherits from `parent`.
fn section(command: &Command, parent: &Command, shared: &[Shared]) -> String {
    let name = command.get_bin_name().unwrap();
    let mut text = format!("\n### `{name}`\n\n");
    text += &wrap(&format!("{}.", command.get_about().unwrap()));
    let inherited = parent.get_arguments().filter(|it| it.is_global_set());
    let inherited: Vec<_> = inherited.map(describe).collect();
    let mut options = describe_options(command);
    options.retain(|option| !inherited.contains(option));
    text += &list(options, shared);
    let inner = command.get_subcommands();
    let inner = inner.filter(|it| it.get_name() != "help");
    if name == "plurix trace record" {
        let apps = inner.map(Command::get_name).collect::<Vec<_>>().join(", ");
        let note = wrap(&format!(
            "The apps that can be recorded are {apps}. Each takes its own options, as under \
             `plurix demo`, and `--workers <N>` for the number of threads."
        ));
        return format!("{text}\n{note}");
    }
    inner.fold(text, |text, it| text + &section(it, command, shared))
}

fn generate() -> String {
    let mut cli = super::definition();
    cli.build();
    // List each group before the groups that it contains, so that the larger group is linked.
    let shared = [
        shared::<run::Options>("Demo options"),
        shared::<StartOptions>("Job options"),
        shared::<TeamArguments>("Team options"),
        shared::<ServerSettings>("Page server options"),
        shared::<BackupArgs>("Backup options"),
        shared::<SecurityArgs>("Security options"),
        shared::<LogArgs>("Logging options"),
    ];
    let mut text = INTRODUCTION.to_owned();
    for (heading, names) in GROUPS {
        text += &format!("\n## {heading}\n");
        for name in names.split(' ') {
            text += &section(cli.find_subcommand(name).unwrap(), &cli, &shared);
        }
    }
    text += "\n## Shared options\n";
    for (index, (heading, options)) in shared.iter().enumerate() {
        text += &format!("\n### {heading}\n");
        text += &list(options.clone(), &shared[index + 1..]);
    }
    text
}

#[test]
fn command_reference_is_current() {
    let root = env!("CARGO_MANIFEST_DIR");
    let path = format!("{root}/../../docs/guide/reference/commands.md");
    if std::env::var_os("PLURIX_UPDATE_DOCS").is_some() {
        std::fs::write(&path, generate()).unwrap();
    }
    assert!(
        std::fs::read_to_string(&path).unwrap() == generate(),
        "{path} is stale; run this test with PLURIX_UPDATE_DOCS=1"
    );
}

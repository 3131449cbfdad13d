//! The layout of `plurix --help` and `plurix run -h`, for which clap's default is too long.

use clap::builder::styling::Style;
use clap::{Arg, Command};

use crate::run::Workload;

/// The commands by heading, in the order in which they are documented.
pub(super) const GROUPS: [(&str, &str); 5] = [
    ("Running jobs", "run submit jobs logs cancel doctor"),
    (
        "Operating a cluster",
        "page-server station members drain add-host keys checkpoint restore shutdown",
    ),
    ("Monitoring a cluster", "status top tasks inspect"),
    ("Research", "trace compare"),
    ("Shell integration", "completions man"),
];

/// The options that `plurix run -h` shows.
const COMMON_RUN_OPTIONS: &str =
    "stations page-servers hosts dir checkpoint-interval on-failure kill json quiet verbose";

const HEADING: Style = Style::new().bold().underline();
const NAME: Style = Style::new().bold();

fn template(commands: &str) -> String {
    format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{commands}\
         {HEADING}Options:{HEADING:#}\n{{options}}{{after-help}}"
    )
}

/// Lists the commands of `cli` under the headings of [`GROUPS`].
pub(super) fn group_commands(cli: Command) -> Command {
    let mut list = String::new();
    for (heading, names) in GROUPS {
        list += &format!("{HEADING}{heading}:{HEADING:#}\n");
        for name in names.split(' ') {
            let about = cli.find_subcommand(name).and_then(Command::get_about);
            let about = about.expect("every listed command has a description");
            list += &format!("  {NAME}{name:12}{NAME:#} {about}\n");
        }
        list += "\n";
    }
    cli.help_template(template(&list))
}

/// Makes the help of `run` fit on one screen: only the names of the apps, and only the first
/// sentence of the common options.
pub(super) fn shorten_run(cli: Command) -> Command {
    let shorten = |option: Arg| {
        let mut common = COMMON_RUN_OPTIONS.split(' ');
        let is_common = common.any(|name| Some(name) == option.get_long());
        let help = option.get_help().unwrap_or_default().to_string();
        let sentence = help.split(". ").next().unwrap_or_default().to_owned();
        // A longer line would make clap put every description on a line of its own.
        let option = match option.get_long() {
            Some("checkpoint-interval") => option.value_name("TIME"),
            _ => option,
        };
        option.hide_short_help(!is_common).help(sentence)
    };
    let apps = Workload::names().join(" ");
    let apps = format!("{HEADING}Apps:{HEADING:#}\n  {apps}\n\n");
    let hint = "Example: plurix run --stations 4 ./fft -m20 -p4\n\
        See 'plurix run --help' for all options, and 'plurix run program -h' for --model.";
    cli.mut_args(shorten).mut_subcommand("run", |run| {
        let run = run.mut_args(shorten).after_help(hint);
        run.help_template(template(&apps))
    })
}

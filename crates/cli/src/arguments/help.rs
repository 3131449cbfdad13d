//! The layout of `plurix --help`, for which clap's default is too long.

use clap::Command;
use clap::builder::styling::Style;

/// The commands by heading, in the order in which they are documented.
pub(super) const GROUPS: [(&str, &str); 5] = [
    (
        "Jobs",
        "run status top logs report checkpoint stop resume clean restore",
    ),
    ("Hosts", "doctor drain add-host"),
    ("Permanent clusters", "cluster"),
    ("Research", "demo trace compare"),
    ("Shell integration", "completions man"),
];

const HEADING: Style = Style::new().bold().underline();
const NAME: Style = Style::new().bold();

/// Lists the commands of `cli` under the headings of [`GROUPS`].
pub(super) fn group_commands(cli: Command) -> Command {
    let mut list = String::new();
    for (heading, names) in GROUPS {
        let mut group = String::new();
        // The research commands are optional.
        for command in names.split(' ').filter_map(|it| cli.find_subcommand(it)) {
            let name = command.get_name();
            let about = command.get_about().unwrap_or_default();
            group += &format!("  {NAME}{name:12}{NAME:#} {about}\n");
        }
        if !group.is_empty() {
            list += &format!("{HEADING}{heading}:{HEADING:#}\n{group}\n");
        }
    }
    cli.help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{list}\
         {HEADING}Options:{HEADING:#}\n{{options}}{{after-help}}"
    ))
}

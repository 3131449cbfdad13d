//! Checks that every subcommand has examples, shell completions, a man page and `--json` output.
use std::fs;

use crate::common::{Scratch, assert_contains, json, output, text};

/// Commands that have no output of their own, or whose output is input for another program.
const WITHOUT_JSON: [&str; 8] = [
    "completions",
    "stop",
    "resume",
    "clean",
    "logs",
    "report",
    "cluster shutdown",
    "cluster cancel",
];
/// Commands that only group their subcommands.
const GROUPS: [&str; 4] = [
    "cluster checkpoint",
    "cluster members",
    "cluster inspect",
    "trace",
];

/// Returns the subcommands listed in the help of `command`.
fn subcommands(command: &str) -> Vec<String> {
    let help = text(&format!("{command} --help"));
    let listed = help.lines().take_while(|line| *line != "Options:");
    let names = listed.filter(|line| line.starts_with("  ") && !line.starts_with("   "));
    let names = names.filter_map(|line| line.split_whitespace().next());
    let names = names.filter(|name| *name != "help");
    names.map(str::to_owned).collect()
}

#[test]
fn every_command_has_examples_and_supports_json() {
    let mut commands = subcommands("");
    commands.retain(|it| it != "cluster");
    commands.extend((subcommands("cluster").iter()).map(|it| format!("cluster {it}")));
    assert!(commands.len() > 12, "{commands:?}");
    for command in commands {
        let mut helps = vec![text(&format!("{command} --help"))];
        let is_group = GROUPS.contains(&command.as_str());
        if is_group {
            let nested = subcommands(&command).into_iter();
            helps.extend(nested.map(|name| text(&format!("{command} {name} --help"))));
        }
        assert!(helps.iter().any(|it| it.contains("Example")), "{command}");
        let leaves = if is_group { &helps[1..] } else { &helps[..] };
        for help in leaves {
            let is_exempt = WITHOUT_JSON.contains(&command.as_str());
            assert!(is_exempt || help.contains("--json"), "{help}");
        }
    }
}

#[test]
fn completions_cover_every_command() {
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let script = text(&format!("completions {shell}"));
        for command in subcommands("") {
            assert!(script.contains(&command), "{command} in {shell}");
        }
    }
    assert_eq!(output("completions csh").status.code(), Some(2));
}

#[test]
fn every_command_has_a_man_page() {
    let dir = Scratch::new();
    let man_dir = dir.join("man1");
    let written = json(&format!("man {man_dir} --json"));
    assert!(written["pages"].as_array().unwrap().len() > 20, "{written}");
    let main = fs::read_to_string(man_dir.join("plurix.1")).unwrap();
    for command in subcommands("") {
        let page = fs::read_to_string(man_dir.join(format!("plurix-{command}.1"))).unwrap();
        assert_contains(&page, ".SH SYNOPSIS");
        assert!(main.contains(&command.replace('-', "\\-")), "{command}");
    }
    for command in subcommands("cluster checkpoint") {
        let page = man_dir.join(format!("plurix-cluster-checkpoint-{command}.1"));
        assert!(page.exists(), "{page}");
    }
}

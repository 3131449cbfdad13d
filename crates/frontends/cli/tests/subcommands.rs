//! Checks that every subcommand has examples, shell completions, a man page and `--json` output.
use std::fs;

use crate::common::{json, output, text};

/// Commands that have no output of their own, or whose output is input for another program.
const WITHOUT_JSON: [&str; 5] = ["completions", "shutdown", "checkpoint", "members", "cancel"];

/// Returns the subcommands listed in the help of `command`.
fn subcommands(command: &str) -> Vec<String> {
    let help = text(&format!("{command} --help"));
    let listed = help.lines().skip_while(|line| *line != "Commands:").skip(1);
    let listed = listed.take_while(|line| !line.is_empty());
    let names = listed.filter(|line| line.starts_with("  ") && !line.starts_with("   "));
    let names = names.filter_map(|line| line.split_whitespace().next());
    let names = names.filter(|name| *name != "help");
    names.map(str::to_owned).collect()
}

#[test]
fn every_command_with_output_supports_json() {
    let commands = subcommands("");
    assert!(commands.len() > 12, "{commands:?}");
    let nested = ["checkpoint", "members"].into_iter().flat_map(|command| {
        let nested = subcommands(command).into_iter();
        nested.map(move |name| format!("{command} {name}"))
    });
    for command in commands.iter().cloned().chain(nested) {
        if WITHOUT_JSON.contains(&command.as_str()) {
            continue;
        }
        let help = text(&format!("{command} --help"));
        assert!(help.contains("--json"), "{command}");
    }
}

#[test]
fn every_command_has_examples() {
    for command in subcommands("") {
        let help = text(&format!("{command} --help"));
        assert!(help.contains("Example"), "{command}");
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
    let dir = tempfile::tempdir().unwrap();
    let man_dir = dir.path().join("man1");
    let written = json(&format!("man {} --json", man_dir.display()));
    assert!(written["pages"].as_array().unwrap().len() > 20, "{written}");
    let main = fs::read_to_string(man_dir.join("plurix.1")).unwrap();
    for command in subcommands("") {
        let page = fs::read_to_string(man_dir.join(format!("plurix-{command}.1"))).unwrap();
        assert!(page.contains(".SH SYNOPSIS"), "{page}");
        assert!(main.contains(&command.replace('-', "\\-")), "{command}");
    }
    for command in subcommands("checkpoint") {
        assert!(
            man_dir
                .join(format!("plurix-checkpoint-{command}.1"))
                .exists()
        );
    }
}

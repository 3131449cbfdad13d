//! Lets `plurix run` take an executable instead of a built-in app.
//!
//! As with `mpirun`, Plurix's options come first, and all later arguments belong to the executable.
//! The name of a built-in app takes precedence over a program in `PATH`, unless `--` precedes it.
//!
//! ```text
//!   plurix run --stations 4 ./fft -p4    ──►    plurix run program --stations 4 -- ./fft -p4
//! ```

use std::ffi::OsString;

use clap::Command;

use crate::executable::search_path;

/// Inserts the `program` subcommand if `line` is a `run` command that names an executable.
pub(super) fn insert_program_subcommand(cli: &Command, line: &mut Vec<OsString>) {
    let run = cli.find_subcommand("run").expect("run is a command");
    let program = run.find_subcommand("program").expect("program is an app");
    let command_at = skip_options(&[cli], line, 1);
    if line.get(command_at).is_none_or(|word| word != "run") {
        return;
    }
    let at = skip_options(&[cli, run, program], line, command_at + 1);
    match line.get(at) {
        Some(word) if word == "--" => {}
        Some(word)
            if is_path(word)
                || (run.find_subcommand(word).is_none()
                    && word != "help"
                    && search_path(word).is_some()) =>
        {
            line.insert(at, "--".into());
        }
        _ => return,
    }
    line.insert(command_at + 1, "program".into());
}

/// Returns the index of the first word from `at` on that is neither an option nor its value.
fn skip_options(commands: &[&Command], line: &[OsString], mut at: usize) -> usize {
    while let Some(word) = line.get(at).map(|word| word.to_string_lossy())
        && word.starts_with('-')
        && word != "--"
    {
        at += 1;
        let mut options = commands.iter().flat_map(|command| command.get_arguments());
        let name = word.strip_prefix("--");
        if let Some(option) = options.find(|option| name.is_some() && option.get_long() == name) {
            let is_value_omitted = option.get_num_args().is_some_and(|n| n.min_values() == 0)
                && (line.get(at)).is_none_or(|next| is_path(next) || is_option(next));
            at += usize::from(option.get_action().takes_values() && !is_value_omitted);
        }
    }
    at
}

fn is_option(word: &OsString) -> bool {
    word.as_encoded_bytes().starts_with(b"-")
}

/// Returns whether `word` is a path. As in a shell, a path contains a slash.
fn is_path(word: &OsString) -> bool {
    word.as_encoded_bytes().contains(&b'/')
}

//! Separates Plurix's options from the arguments of the user's executable.
//!
//! A long option that Plurix knows may appear anywhere. All other arguments after the executable,
//! and everything after `--`, belong to the executable.
//!
//! ```text
//!   plurix run ./fft -p4 --stations 4    ──►    plurix run program --stations 4 -- ./fft -p4
//! ```

use std::collections::BTreeMap;
use std::ffi::OsString;

use clap::Command;

/// Reorders a `run` or `submit` command line that names an executable, so that clap can parse it.
/// Returns other command lines unchanged.
pub(crate) fn separate_program_args(cli: &Command, line: Vec<OsString>) -> Vec<OsString> {
    let Some(at) = line
        .iter()
        .position(|word| word == "run" || word == "submit")
    else {
        return line;
    };
    let name = line[at].to_string_lossy().into_owned();
    let Some(command) = cli.find_subcommand(&name) else {
        return line;
    };
    let program = command.find_subcommand("program");
    let known = long_options([Some(cli), Some(command), program]);
    let takes_value = |word: &OsString| -> Option<bool> {
        let word = word.to_string_lossy();
        let word = word.strip_prefix("--")?;
        match word.split_once('=') {
            Some((name, _)) => known.contains_key(name).then_some(false),
            None => known.get(word).copied(),
        }
    };
    let mut words = line[at + 1..].iter().cloned();
    let (mut plurix_args, mut program_args) = (Vec::new(), Vec::new());
    while let Some(word) = words.next() {
        let is_option = word.as_encoded_bytes().starts_with(b"-");
        match takes_value(&word) {
            _ if word == "--" => {
                program_args.extend(words);
                break;
            }
            Some(true) => plurix_args.extend([Some(word), words.next()].into_iter().flatten()),
            Some(false) => plurix_args.push(word),
            None if program_args.is_empty() && is_option => plurix_args.push(word),
            // If the first positional argument is not a path, it names a built-in app.
            None if program_args.is_empty() && program.is_some() && !is_path(&word) => return line,
            None => program_args.push(word),
        }
    }
    if program_args.is_empty() {
        return line;
    }
    let mut sorted = line[..=at].to_vec();
    sorted.extend(program.map(|_| "program".into()));
    sorted.extend(plurix_args);
    sorted.push("--".into());
    sorted.extend(program_args);
    sorted
}

/// Returns whether `word` is a path. As in a shell, a path contains a slash.
fn is_path(word: &OsString) -> bool {
    word.to_str().is_none_or(|word| word.contains('/'))
}

/// Maps each long option of `commands` to whether it requires a value.
fn long_options(commands: [Option<&Command>; 3]) -> BTreeMap<String, bool> {
    let all = commands.into_iter().flatten();
    let all = all.flat_map(Command::get_arguments);
    let known = all.filter_map(|option| {
        let takes_value = option.get_action().takes_values();
        let is_optional = option
            .get_num_args()
            .is_some_and(|count| count.min_values() == 0);
        Some((option.get_long()?.to_owned(), takes_value && !is_optional))
    });
    known.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plurix_options_are_recognized_at_any_position() {
        let cli = crate::arguments::definition();
        let sorted = |line: &str| {
            let words = line.split(' ').map(OsString::from).collect();
            let sorted = separate_program_args(&cli, words);
            let words: Vec<_> = sorted.iter().map(|word| word.to_str().unwrap()).collect();
            words.join(" ")
        };
        for (line, expected) in [
            (
                "plurix run ./fft -p4 --stations 4 -x --json",
                "plurix run program --stations 4 --json -- ./fft -p4 -x",
            ),
            (
                "plurix run --kill 1@1s -q ./a --log=x y -- --stations",
                "plurix run program --kill 1@1s -q --log=x -- ./a y --stations",
            ),
            (
                "plurix submit ./a b --join c:1 -n5",
                "plurix submit --join c:1 -- ./a b -n5",
            ),
        ] {
            assert_eq!(sorted(line), expected);
        }
        for line in [
            "plurix run bank --stations 4",
            "plurix run --stations 4",
            "plurix top x",
            "plurix",
        ] {
            assert_eq!(sorted(line), line);
        }
    }
}

//! The report of `--profile`.

use super::Sandbox;
use crate::common::assert_contains;

/// Returns the location of the line that is marked with the comment `name`.
fn location(name: &str) -> String {
    let (source, mark) = (include_str!("programs/sharing.c"), format!("/* {name} */"));
    let index = source.lines().position(|it| it.ends_with(&mark)).unwrap();
    format!("(sharing.c:{})", index + 1)
}

#[test]
fn the_profile_names_shared_data_and_classifies_the_sharing() {
    for flags in ["-g", "-g -static"] {
        let sandbox = Sandbox::with_program("sharing.c", flags);
        let run = sandbox.start("$PLURIX run --stations 2 --profile ../sharing");
        let outcome = run.finish();
        outcome.assert_prints("800\n");
        let log = Vec::from_iter(outcome.log.split_whitespace()).join(" ");
        for part in [
            "worker 1 on".to_owned(),
            "false per_thread".to_owned(),
            format!("false work {}", location("per_thread")),
            "true total".to_owned(),
            format!("true work {}", location("total")),
            format!("true heap allocated in main {}", location("early")),
            format!("true heap allocated in work {}", location("late")),
        ] {
            assert_contains(&log, &part);
        }
    }
}

//! Jobs that other versions have stopped.
//!
//! `fixtures/job-N.tar.gz` is a stopped job of format `N`, which `cargo xtask vm stopped-job` has
//! written on an old CPU. `fixtures/formats` lists the formats that the latest `N` stands for.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::{RESTORED, Sandbox, read_tree};

const RESUME: &str = "$PLURIX run --dir state ./stopped";

fn fixture(name: &str) -> PathBuf {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests");
    tests.join("fixtures").join(name)
}

fn latest_format() -> u32 {
    let exists = |format: &u32| fixture(&format!("job-{format}.tar.gz")).exists();
    (1..).take_while(exists).last().unwrap()
}

fn unpack(format: u32) -> Sandbox {
    let (sandbox, archive) = (Sandbox::new(), fixture(&format!("job-{format}.tar.gz")));
    fs::copy(archive, sandbox.0.join("archive")).unwrap();
    let unpacked = sandbox.native("tar -xzf ../archive --strip-components=1; touch ../1");
    assert_eq!(unpacked.log, "");
    sandbox
}

#[test]
fn a_job_of_the_current_format_is_resumed() {
    let sandbox = unpack(latest_format());
    let path = sandbox.0.join("native/result");
    // The program has written a random number, and writes it again from its memory.
    let first = fs::read(&path).unwrap();
    sandbox.native(RESUME).assert_fails(0, RESTORED);
    assert_eq!(fs::read(path).unwrap(), first.repeat(2));
}

#[test]
fn a_job_of_another_format_is_refused_unchanged() {
    for format in 1..=latest_format() {
        let sandbox = unpack(format);
        let path = sandbox.0.join("native/state/plurix-version");
        if format == latest_format() {
            fs::write(&path, format!("Plurix 99.0.0, job format {}\n", format + 1)).unwrap();
        }
        let version = fs::read_to_string(path).unwrap();
        let advice = format!("needs {}", version.split(',').next().unwrap());
        let before = read_tree(&sandbox.0.join("native"));
        let others = ["status", "resume", "clean --force"].map(|it| format!("$PLURIX {it} state"));
        for command in others.iter().map(String::as_str).chain([RESUME]) {
            let outcome = sandbox.native(command);
            outcome.assert_fails(1, &advice);
            assert!(outcome.files == before, "{command} has changed the job");
        }
    }
}

/// The fixture does not use every format.
#[test]
fn no_format_changes_without_a_new_job_format() {
    let script = r#"grep -rhE --include=*.rs '^\S* ?const .*(Format::new\(|VERSION: u32)' \
        base cli cluster core dsm process storage | sed -E 's/.*const (\w+).* = /\1 /' | LC_ALL=C sort"#;
    let mut shell = Command::new("sh");
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let found = shell.args(["-c", script]).current_dir(crates).output();
    let found = String::from_utf8(found.unwrap().stdout).unwrap();
    assert_eq!(
        format!("job format {}\n{found}", latest_format()),
        fs::read_to_string(fixture("formats")).unwrap(),
        "see 'Changing a stored format' in CONTRIBUTING.md"
    );
}

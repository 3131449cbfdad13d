//! The guide's commands, typed as they stand there: each chapter's shell blocks are one session of bash in a
//! directory of its own, and what is shown below a block must be what it said.
use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::PLURIX;

/// What a block of a chapter is, with what is in it.
#[derive(Debug)]
struct Block {
    kind: String,
    text: String,
}

fn root() -> PathBuf {
    let crate_dir = Path::new(env!("CARGO_MANIFEST_DIR"));
    crate_dir.join("../..").canonicalize().unwrap()
}

fn chapter(name: &str) -> String {
    fs::read_to_string(root().join("docs/guide").join(name)).unwrap()
}

/// The fenced blocks of a chapter.
fn blocks(chapter: &str) -> Vec<Block> {
    let mut blocks: Vec<Block> = Vec::new();
    let mut inside = false;
    for line in chapter.lines() {
        match line.strip_prefix("```") {
            Some(_) if inside => inside = false,
            Some(kind) => {
                inside = true;
                let (kind, text) = (kind.to_owned(), String::new());
                blocks.push(Block { kind, text });
            }
            None if inside => {
                let text = &mut blocks.last_mut().unwrap().text;
                text.push_str(line);
                text.push('\n');
            }
            None => {}
        }
    }
    blocks
}

/// What a session begins with. Some build scripts read which package cargo runs this test of; with these
/// variables they would build all anew.
const PREAMBLE: &str = "set -euo pipefail
trap 'kill $(jobs -p) 2>/dev/null || :' EXIT
unset ${!CARGO_PKG_@} ${!CARGO_MANIFEST_@}
";

/// A session of bash that runs all shell blocks, each of which writes to a file of its own.
fn script(blocks: &[Block], port: u16) -> String {
    let mut script = PREAMBLE.to_owned();
    for (index, block) in blocks.iter().enumerate() {
        match block.kind.as_str() {
            "sh" => {
                // By the same path as the workspace's own, so that it is not built again.
                let text = block
                    .text
                    .replace("../plurix", &root().display().to_string());
                let text = text.replace("7700", &port.to_string());
                script += &format!("{{\n{text}}} > $OUT/{index} 2> >(tee -a $OUT/{index} >&2)\n");
            }
            kind if kind.starts_with("rust") => {
                // The program of the first chapter; the others are documentation tests. With the workspace's
                // versions, what it takes from others is not built again.
                script += &format!(
                    "if test -d src; then cp $OUT/{index}.rs src/main.rs; cp ../plurix/Cargo.lock .; fi\n"
                );
            }
            _ => {}
        }
    }
    script
}

/// Whether `line` is `shown`, in which each `…` stands for anything.
fn matches_pattern(line: &str, pattern: &str) -> bool {
    let mut rest = line;
    let mut parts = pattern.split('…').map(str::trim);
    let Some(after) = rest.strip_prefix(parts.next().unwrap_or_default()) else {
        return false;
    };
    rest = after;
    for part in parts {
        let Some(at) = rest.find(part) else {
            return false;
        };
        rest = &rest[at + part.len()..];
    }
    rest.trim().is_empty() || pattern.ends_with('…')
}

/// Checks that the output shown behind a shell block is what that one has said, some lines perhaps left out.
#[track_caller]
fn check_output(blocks: &[Block], out: &Path) {
    for (index, pair) in blocks.windows(2).enumerate() {
        let [command, shown] = pair else { continue };
        if command.kind != "sh" || shown.kind != "text out" {
            continue;
        }
        let printed = fs::read_to_string(out.join(index.to_string())).unwrap();
        let mut lines = printed.lines();
        for expected in shown.text.lines() {
            assert!(
                lines.any(|line| matches_pattern(line.trim(), expected)),
                "{expected:?} is not in this order in the output of\n{}\n{printed}",
                command.text
            );
        }
    }
}

/// A port that nobody listens on.
fn free_port() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.local_addr().unwrap().port()
}

/// Runs a chapter, in a directory beside which lie the sources of Plurix.
#[track_caller]
fn run_chapter(name: &str) {
    let dir = tempfile::tempdir().unwrap();
    let (out, work_dir) = (dir.path().join("out"), dir.path().join("place"));
    fs::create_dir(&out).unwrap();
    fs::create_dir(&work_dir).unwrap();
    std::os::unix::fs::symlink(root(), work_dir.join("plurix")).unwrap();
    // Nor if it is built in the same way.
    let workspace = fs::read_to_string(root().join("Cargo.toml")).unwrap();
    let (_, profile) = workspace.split_once("[profile.dev]").unwrap();
    fs::create_dir(work_dir.join(".cargo")).unwrap();
    fs::write(
        work_dir.join(".cargo/config.toml"),
        format!("[profile.dev]{profile}"),
    )
    .unwrap();
    let blocks = blocks(&chapter(name));
    for (index, block) in blocks.iter().enumerate() {
        if block.kind.starts_with("rust") {
            fs::write(out.join(format!("{index}.rs")), &block.text).unwrap();
        }
    }
    let bin = Path::new(PLURIX).parent().unwrap();
    let path = std::env::var("PATH").unwrap();
    let output = Command::new("timeout")
        .args(["--kill-after=10", "300", "bash", "-c"])
        .arg(script(&blocks, free_port()))
        .current_dir(&work_dir)
        .env("OUT", &out)
        .env("PATH", format!("{}:{path}", bin.display()))
        .env("CARGO_TARGET_DIR", bin.parent().unwrap())
        .env("CARGO_NET_OFFLINE", "true")
        .output()
        .unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success(),
        "{name}: {}\n{errors}",
        output.status
    );
    check_output(&blocks, &out);
}

#[test]
fn first_program_builds_and_survives_kills() {
    run_chapter("first-program.md");
}

#[test]
fn other_chapters_match_their_output() {
    for name in [
        "activities.md",
        "effects.md",
        "teams.md",
        "failure.md",
        "cluster.md",
        "weeks.md",
        "tuning.md",
    ] {
        run_chapter(name);
    }
}

#[test]
fn deployment_chapter_connects_with_keys() {
    run_chapter("deployment.md");
}

/// A block that is neither run nor compiled must say so by being plain text, or a file's format.
#[test]
fn every_code_block_has_a_known_language() {
    for entry in fs::read_dir(root().join("docs/guide")).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        if !name.ends_with(".md") {
            continue;
        }
        for block in blocks(&chapter(&name)) {
            let known = [
                "sh",
                "sh run",
                "text",
                "text out",
                "toml",
                "rust",
                "rust,no_run",
            ];
            assert!(known.contains(&block.kind.as_str()), "{name}: {block:?}");
        }
    }
}

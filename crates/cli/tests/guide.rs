//! Runs the guide's commands verbatim. The shell blocks of a chapter form one bash session in a
//! temporary directory, and their output must match the output shown in the guide.
use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::common::{PLURIX, Scratch, stderr_text};

/// A fenced code block. `kind` is its info string.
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
    let (mut blocks, mut lines) = (Vec::new(), chapter.lines());
    while let Some(kind) = lines.find_map(|line| line.strip_prefix("```")) {
        let body = lines.by_ref().take_while(|line| !line.starts_with("```"));
        let text = body.flat_map(|line| [line, "\n"]).collect();
        let kind = kind.to_owned();
        blocks.push(Block { kind, text });
    }
    blocks
}

/// Start of every session. It unsets the variables that cargo sets for this test, because some
/// build scripts read them and would trigger a full rebuild.
const PREAMBLE: &str = "set -euo pipefail
trap 'kill $(jobs -p) 2>/dev/null || :' EXIT
unset ${!CARGO_PKG_@} ${!CARGO_MANIFEST_@}
";

/// Returns a bash script that runs all shell blocks and captures the output of each in a file.
fn script(blocks: &[Block], port: u16) -> String {
    let mut script = PREAMBLE.to_owned();
    for (index, block) in blocks.iter().enumerate() {
        match block.kind.as_str() {
            "sh" => {
                // Use the workspace's real path, so that Plurix is not rebuilt.
                let text = (block.text).replace("../plurix", &root().display().to_string());
                let text = text.replace("7700", &port.to_string());
                script += &format!("{{\n{text}}} >> $OUT/{index} 2> >(tee -a $OUT/{index} >&2)\n");
            }
            kind if kind.starts_with("rust") => {
                // If the session has created a cargo project, as in the first chapter, this Rust
                // block is its `main.rs`. Copying the workspace's lock file avoids rebuilding the
                // dependencies.
                script += &format!(
                    "if test -d src; then cp $OUT/{index}.rs src/main.rs; cp ../plurix/Cargo.lock .; fi\n"
                );
            }
            _ => {}
        }
    }
    script
}

/// Returns whether `line` matches `pattern`, in which `…` is a wildcard.
fn matches_pattern(line: &str, pattern: &str) -> bool {
    let mut parts = pattern.split('…').map(str::trim);
    let Some(mut rest) = line.strip_prefix(parts.next().unwrap_or_default()) else {
        return false;
    };
    for part in parts {
        let Some(at) = rest.find(part) else {
            return false;
        };
        rest = &rest[at + part.len()..];
    }
    rest.trim().is_empty() || pattern.ends_with('…')
}

/// Checks that the lines shown after each shell block appear, in the same order, in its output.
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
                "{expected:?} is missing or out of order in the output of\n{}\n{printed}",
                command.text
            );
        }
    }
}

/// Returns an unused TCP port.
fn free_port() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.local_addr().unwrap().port()
}

/// Runs a chapter in a temporary directory that contains a link to the Plurix sources.
#[track_caller]
fn run_chapter(name: &str) {
    let dir = Scratch::new();
    let (out, work_dir) = (dir.join("out"), dir.join("place"));
    fs::create_dir(&out).unwrap();
    fs::create_dir(&work_dir).unwrap();
    std::os::unix::fs::symlink(root(), work_dir.join("plurix")).unwrap();
    // Use the workspace's `dev` profile, so that Plurix is not rebuilt.
    let workspace = fs::read_to_string(root().join("Cargo.toml")).unwrap();
    let (_, profile) = workspace.split_once("[profile.dev]").unwrap();
    fs::create_dir(work_dir.join(".cargo")).unwrap();
    let config = format!("[profile.dev]{profile}");
    fs::write(work_dir.join(".cargo/config.toml"), config).unwrap();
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
        .env("BACKUP", crate::backup_restore::location(&dir))
        .env("PATH", format!("{}:{path}", bin.display()))
        .env("CARGO_TARGET_DIR", bin.parent().unwrap())
        .env("CARGO_NET_OFFLINE", "true")
        .output()
        .unwrap();
    let (status, errors) = (output.status, stderr_text(&output));
    assert!(status.success(), "{name}: {status}\n{errors}");
    check_output(&blocks, &out);
}

#[test]
#[ignore = "slow"]
fn slow_first_program_builds_and_survives_kills() {
    run_chapter("tutorial/first-program.md");
}

#[test]
#[ignore = "slow"]
fn slow_other_chapters_match_their_output() {
    for name in [
        "tutorial/protect-a-job.md",
        "tutorial/tasks.md",
        "how-to/executables.md",
        "how-to/cluster.md",
        "how-to/inject-faults.md",
        "how-to/replicate.md",
        "how-to/backup.md",
        "how-to/monitor.md",
    ] {
        run_chapter(name);
    }
}

#[test]
#[ignore = "slow"]
fn slow_retried_snakemake_rule_resumes() {
    if plurix_skip::require_program("snakemake", &["--version"]) {
        run_chapter("how-to/snakemake.md");
    }
}

#[test]
#[ignore = "slow"]
fn slow_spot_instance_resumes_from_its_backup() {
    run_chapter("how-to/spot-instances.md");
}

#[test]
fn deployment_chapter_connects_with_keys() {
    run_chapter("how-to/deploy.md");
}

/// A block that is neither run nor compiled must be marked as plain text or as a file format.
#[test]
fn every_code_block_has_a_known_language() {
    let summary = chapter("SUMMARY.md");
    let links = summary.lines().filter_map(|line| line.split_once("]("));
    for name in links.map(|(_, link)| link.trim_end_matches(')')) {
        for block in blocks(&chapter(name)) {
            let known = "sh|sh run|text|text out|toml|rust|rust,no_run";
            let is_known = known.split('|').any(|kind| kind == block.kind);
            assert!(is_known, "{name}: {block:?}");
        }
    }
}

//! Validates the files in `deploy/` with their own tools, where those are installed, and checks
//! that every `plurix` command line in them parses.
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use plurix_skip::require_program;
use serde_json::Value;

use crate::common::PLURIX;

fn deploy_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../deploy")
}

fn read(name: &str) -> String {
    fs::read_to_string(deploy_dir().join(name)).unwrap()
}

#[track_caller]
fn assert_succeeds(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success(), "{command:?}: {errors}");
    String::from_utf8_lossy(&output.stdout).into_owned() + &errors
}

/// Asserts that `arguments` parse, by appending `--help`. Arguments are parsed from left to right,
/// so an invalid one fails before the help is printed.
#[track_caller]
fn assert_valid_arguments<'a>(arguments: impl IntoIterator<Item = &'a str>) {
    let arguments: Vec<_> = arguments.into_iter().collect();
    assert!(arguments.len() > 2, "{arguments:?}");
    assert_succeeds(Command::new(PLURIX).args(arguments).arg("--help"));
}

#[test]
fn systemd_units_are_valid() {
    let dir = tempfile::tempdir().unwrap();
    for name in ["plurix-page-server.service", "plurix-station.service"] {
        let unit = read(&format!("systemd/{name}"));
        let line = unit
            .lines()
            .find_map(|line| line.strip_prefix("ExecStart="));
        assert_valid_arguments(line.unwrap().split(' ').skip(1));
        if require_program("systemd-analyze", &["--version"]) {
            let path = dir.path().join(name);
            fs::write(&path, unit.replace("/usr/local/bin/plurix", PLURIX)).unwrap();
            let printed = assert_succeeds(Command::new("systemd-analyze").arg("verify").arg(&path));
            // Ignore warnings about other units on this host.
            assert!(!printed.contains(name), "{printed}");
        }
    }
}

#[test]
fn kubernetes_manifests_are_valid() {
    let path = deploy_dir().join("kubernetes");
    if require_program("kubectl", &["--help"]) {
        assert_succeeds(Command::new("kubectl").arg("kustomize").arg(&path));
    }
    if !require_program("python3", &["-cimport yaml"]) {
        return;
    }
    let to_json = "import json, sys, yaml; print(json.dumps(list(yaml.safe_load_all(sys.stdin))))";
    let mut command = Command::new("python3");
    command.args(["-c", to_json]);
    command.stdin(fs::File::open(path.join("plurix.yaml")).unwrap());
    let objects: Value = serde_json::from_str(&assert_succeeds(&mut command)).unwrap();
    let kinds = objects
        .as_array()
        .unwrap()
        .iter()
        .map(|object| &object["kind"]);
    assert!(
        kinds.eq(["Service", "StatefulSet", "StatefulSet"]),
        "{objects}"
    );
    for set in &objects.as_array().unwrap()[1..] {
        let pod = &set["spec"]["template"];
        assert_eq!(
            set["spec"]["selector"]["matchLabels"],
            pod["metadata"]["labels"]
        );
        let volumes = |list: &Value| -> Vec<Value> {
            let list = list.as_array().unwrap().iter();
            list.map(|volume| volume["name"].clone()).collect()
        };
        let mut known = volumes(&pod["spec"]["volumes"]);
        if let Some(claims) = set["spec"]["volumeClaimTemplates"].as_array() {
            known.extend(claims.iter().map(|claim| claim["metadata"]["name"].clone()));
        }
        for part in ["initContainers", "containers"] {
            let container = &pod["spec"][part][0];
            let mounts = volumes(&container["volumeMounts"]);
            assert!(
                mounts.iter().all(|mount| known.contains(mount)),
                "{container}"
            );
        }
        let arguments = pod["spec"]["containers"][0]["args"].as_array().unwrap();
        assert_valid_arguments(arguments.iter().map(|argument| argument.as_str().unwrap()));
    }
}

#[test]
fn containerfile_has_current_toolchain_and_entrypoint() {
    let file = read("container/Containerfile");
    let toolchain = format!("rust:{}", rust_version());
    assert!(
        file.contains(&toolchain),
        "the base image is not {toolchain}"
    );
    assert_eq!(file.lines().last(), Some("ENTRYPOINT [\"plurix\"]"));
}

/// Returns the workspace's minimum supported Rust version.
fn rust_version() -> String {
    let manifest = fs::read_to_string(deploy_dir().join("../Cargo.toml")).unwrap();
    let line = manifest
        .lines()
        .find_map(|line| line.strip_prefix("rust-version = "));
    line.unwrap().trim_matches('"').to_owned()
}

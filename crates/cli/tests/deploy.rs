//! Validates the files in `deploy/` with their own tools, where those are installed, and checks
//! that every `plurix` command line in them parses.
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use plurix_skip::require_program;
use serde_json::Value;

use crate::common::{PLURIX, Scratch, assert_contains, assert_succeeds, items, stderr_text};

fn deploy_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy")
}

fn read(name: &str) -> String {
    fs::read_to_string(deploy_dir().join(name)).unwrap()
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
    let dir = Scratch::new();
    for name in ["plurix-page-server.service", "plurix-station.service"] {
        let unit = read(&format!("systemd/{name}"));
        let line = unit.lines().find_map(|it| it.strip_prefix("ExecStart="));
        assert_valid_arguments(line.unwrap().split(' ').skip(1));
        if require_program("systemd-analyze", &["--version"]) {
            let path = dir.join(name);
            fs::write(&path, unit.replace("/usr/local/bin/plurix", PLURIX)).unwrap();
            let verified =
                assert_succeeds(Command::new("systemd-analyze").arg("verify").arg(&path));
            let printed = stderr_text(&verified) + &String::from_utf8_lossy(&verified.stdout);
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
    let objects: Value = serde_json::from_slice(&assert_succeeds(&mut command).stdout).unwrap();
    let kinds: Vec<_> = items(&objects).map(|object| &object["kind"]).collect();
    assert_eq!(kinds, ["Service", "StatefulSet", "StatefulSet"]);
    for set in items(&objects).skip(1) {
        let (spec, pod) = (&set["spec"], &set["spec"]["template"]);
        assert_eq!(spec["selector"]["matchLabels"], pod["metadata"]["labels"]);
        let volumes = items(&pod["spec"]["volumes"]);
        let mut known: Vec<_> = volumes.map(|volume| &volume["name"]).collect();
        if let Some(claims) = spec["volumeClaimTemplates"].as_array() {
            known.extend(claims.iter().map(|claim| &claim["metadata"]["name"]));
        }
        for part in ["initContainers", "containers"] {
            for mount in items(&pod["spec"][part][0]["volumeMounts"]) {
                assert!(known.contains(&&mount["name"]), "{mount}");
            }
        }
        let arguments = pod["spec"]["containers"][0]["args"].as_array().unwrap();
        assert_valid_arguments(arguments.iter().map(|argument| argument.as_str().unwrap()));
    }
}

#[test]
fn containerfile_has_current_toolchain_and_entrypoint() {
    let file = read("container/Containerfile");
    let rust_version = env!("CARGO_PKG_RUST_VERSION");
    assert_contains(&file, &format!("rust:{rust_version}"));
    assert_eq!(file.lines().last(), Some("ENTRYPOINT [\"plurix\"]"));
}

//! Tests of `plurix keys`, and of a cluster that authenticates with TLS keys.
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use rustix::process::Signal;

use crate::common::workload::Workload;
use crate::common::{
    self, Member, assert_fails, issue_keys, issue_machine_keys, json, output, wait_until,
};

#[test]
fn keys_are_issued_shown_and_replaced_only_with_force() {
    let (dir, node) = issue_keys();
    let authority = dir.path().join("authority");
    for entry in [&authority, &node]
        .into_iter()
        .flat_map(|dir| fs::read_dir(dir).unwrap())
    {
        let entry = entry.unwrap();
        let mode = entry.metadata().unwrap().permissions().mode() & 0o777;
        let expected = if entry.path().is_dir() { 0o700 } else { 0o600 };
        assert_eq!(mode, expected, "{:?}", entry.path());
    }
    let node_info = json(&format!("keys show {} --json", node.display()));
    assert_eq!(node_info["name"], "node-1");
    assert_eq!(node_info["hosts"], serde_json::json!(["0.0.0.0"]));
    let authority_info = json(&format!("keys show {} --json", authority.display()));
    assert_eq!(authority_info["name"], node_info["issuer"]);
    let days = |info: &serde_json::Value| {
        (info["not_after"].as_u64().unwrap() - info["not_before"].as_u64().unwrap()) / 86_400
    };
    assert_eq!((days(&node_info), days(&authority_info)), (365, 3650));
    let before = fs::read(node.join("machine.pem")).unwrap();
    let reissue = format!("keys issue {} --name node-1", authority.display());
    assert_fails(&output(&reissue), 1, &["machine-key.pem", "--force"]);
    let init = output(&format!("keys init {}", authority.display()));
    assert_fails(&init, 1, &["authority-key.pem", "--force"]);
    assert_eq!(fs::read(node.join("machine.pem")).unwrap(), before);
    assert!(output(&format!("{reissue} --force")).status.success());
    assert_ne!(fs::read(node.join("machine.pem")).unwrap(), before);
    let bad = format!("keys issue {} --name n --host a:1", authority.display());
    assert_fails(&output(&bad), 1, &["'a:1'"]);
}

#[test]
fn invalid_keys_are_diagnosed() {
    let (dir, node) = issue_keys();
    let other = issue_machine_keys(&dir.path().join("authority"), "node-2", "");
    let status = |keys: &Path| {
        let keys = keys.display();
        output(&format!("status --join 127.0.0.1:1 --keys {keys}"))
    };
    let replace_from = |from: &Path, name: &str| {
        let bytes = fs::read(node.join(name)).unwrap();
        fs::copy(from.join(name), node.join(name)).unwrap();
        bytes
    };
    // An authority's directory instead of a machine's.
    let authority = dir.path().join("authority");
    assert_fails(
        &status(&authority),
        1,
        &["machine.pem", "plurix keys issue"],
    );
    // The private key of another machine.
    let original = replace_from(&other, "machine-key.pem");
    assert_fails(&status(&node), 1, &["machine-key.pem", "does not match"]);
    fs::write(node.join("machine-key.pem"), "nothing").unwrap();
    assert_fails(&status(&node), 1, &["machine-key.pem"]);
    fs::write(node.join("machine-key.pem"), original).unwrap();
    fs::set_permissions(
        node.join("machine-key.pem"),
        fs::Permissions::from_mode(0o644),
    )
    .unwrap();
    assert_fails(&status(&node), 1, &["chmod 600"]);
    fs::set_permissions(
        node.join("machine-key.pem"),
        fs::Permissions::from_mode(0o600),
    )
    .unwrap();
    // The certificate of another authority.
    let elsewhere = dir.path().join("elsewhere");
    json(&format!("keys init {} --json", elsewhere.display()));
    let original = replace_from(&elsewhere, "authority.pem");
    assert_fails(&status(&node), 1, &["was not issued by"]);
    fs::write(node.join("authority.pem"), original).unwrap();
    // The keys are valid again, so only the connection fails.
    assert_fails(&status(&node), 1, &["127.0.0.1:1", "cannot connect"]);
    // A certificate that expires soon causes a warning.
    let expiring = issue_machine_keys(&dir.path().join("authority"), "node-3", "--days 20");
    let warned = status(&expiring);
    assert!(
        common::stderr_text(&warned).contains("warning: this machine's certificate expires in")
    );
}

/// Starts a page server with TLS, and returns it with its port.
fn server(dir: &Path, keys: &Path, port: u16) -> (Member, u16) {
    let (heap, keys) = (dir.join("heap"), keys.display());
    let (member, ready) = Member::start_ready(&format!(
        "page-server --dir {} --listen 127.0.0.1:{port} --keys {keys}",
        heap.display()
    ));
    (member, common::port(&ready))
}

#[test]
fn tls_cluster_survives_failure_of_each_member() {
    let (dir, keys) = issue_keys();
    let (leader, port) = server(dir.path(), &keys, 0);
    let station = |number: u32| {
        let keys = keys.display();
        Member::start_ready(&format!(
            "station --join 0.0.0.0:{port} --keys {keys} --station {number}"
        ))
        .0
    };
    let (first, second) = (station(1), station(2));
    let local_address = format!("unix:@plurix-127.0.0.1:{port}");
    let mut bank = Workload::bank(&local_address, Some(&keys.join("secret")));
    bank.wait_for_commits(100);
    first.stop_with(Signal::KILL);
    bank.wait_for_commits(100);
    let first = station(1);
    leader.stop_with(Signal::KILL);
    let (leader, _) = server(dir.path(), &keys, port);
    bank.wait_for_commits(100);
    // A client without keys gets an error, and does not affect the cluster.
    let plain = output(&format!("status --join 0.0.0.0:{port}"));
    assert_fails(&plain, 1, &["--keys"]);
    bank.finish();
    let ended = output(&format!(
        "shutdown --join 0.0.0.0:{port} --keys {}",
        keys.display()
    ));
    assert!(ended.status.success(), "{}", common::stderr_text(&ended));
    for (code, errors) in [leader.wait(), first.wait(), second.wait()] {
        assert_eq!(code, Some(0), "{errors}");
    }
}

#[test]
fn tls_client_reports_server_without_tls() {
    let (dir, keys) = issue_keys();
    let (_server, ready) = Member::start_ready(&format!(
        "page-server --dir {}/heap --listen 127.0.0.1:0",
        dir.path().display()
    ));
    let address = format!("0.0.0.0:{}", common::port(&ready));
    let refused = output(&format!(
        "status --join {address} --keys {}",
        keys.display()
    ));
    assert_fails(&refused, 1, &["does not use TLS"]);
    // The server still accepts plain connections.
    wait_until("the status", || {
        output(&format!("status --join {address}")).status.success()
    });
}

//! Tests of `plurix cluster keys`, and of a cluster that authenticates with TLS keys.
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use rustix::process::Signal;

use crate::common::workload::Workload;
use crate::common::{
    Member, TestPath, assert_contains, assert_fails, fails, files_in, issue_keys,
    issue_machine_keys, json, output, port, set_mode, stderr_text, succeeds, text, wait_until,
};

#[test]
fn keys_are_issued_shown_and_replaced_only_with_force() {
    let (dir, node) = issue_keys();
    let authority = dir.join("authority");
    for path in [files_in(&authority), files_in(&node)].concat() {
        let mode = path.metadata().unwrap().permissions().mode() & 0o777;
        let expected = if path.is_dir() { 0o700 } else { 0o600 };
        assert_eq!(mode, expected, "{path:?}");
    }
    let node_info = json(&format!("cluster keys show {node} --json"));
    assert_eq!(node_info["name"], "node-1");
    assert_eq!(node_info["hosts"], serde_json::json!(["0.0.0.0"]));
    let authority_info = json(&format!("cluster keys show {authority} --json"));
    assert_eq!(authority_info["name"], node_info["issuer"]);
    let days = |info: &serde_json::Value| {
        (info["not_after"].as_u64().unwrap() - info["not_before"].as_u64().unwrap()) / 86_400
    };
    assert_eq!((days(&node_info), days(&authority_info)), (365, 3650));
    let before = fs::read(node.join("machine.pem")).unwrap();
    let reissue = format!("cluster keys issue {authority} --name node-1");
    fails(&reissue, 1, &["machine-key.pem", "--force"]);
    let init = output(&format!("cluster keys init {authority}"));
    assert_fails(&init, 1, &["authority-key.pem", "--force"]);
    assert_eq!(fs::read(node.join("machine.pem")).unwrap(), before);
    text(&format!("{reissue} --force"));
    assert_ne!(fs::read(node.join("machine.pem")).unwrap(), before);
    let bad = format!("cluster keys issue {authority} --name n --host a:1");
    fails(&bad, 1, &["'a:1'"]);
}

#[test]
fn invalid_keys_are_diagnosed() {
    let (dir, node) = issue_keys();
    let other = issue_machine_keys(&dir.join("authority"), "node-2", "");
    let status =
        |keys: &TestPath| output(&format!("cluster status --join 127.0.0.1:1 --keys {keys}"));
    let replace_from = |from: &Path, name: &str| {
        let bytes = fs::read(node.join(name)).unwrap();
        fs::copy(from.join(name), node.join(name)).unwrap();
        bytes
    };
    // Passing the CA's directory instead of a machine's key directory is rejected.
    let refused = status(&dir.join("authority"));
    assert_fails(&refused, 1, &["machine.pem", "plurix cluster keys issue"]);
    // A private key that belongs to another machine is rejected.
    let original = replace_from(&other, "machine-key.pem");
    assert_fails(&status(&node), 1, &["machine-key.pem", "does not match"]);
    let key = node.join("machine-key.pem");
    fs::write(&key, "nothing").unwrap();
    assert_fails(&status(&node), 1, &["machine-key.pem"]);
    fs::write(&key, original).unwrap();
    set_mode(&key, 0o644);
    assert_fails(&status(&node), 1, &["chmod 600"]);
    set_mode(&key, 0o600);
    // A CA certificate that did not issue the machine's certificate is rejected.
    let elsewhere = dir.join("elsewhere");
    json(&format!("cluster keys init {elsewhere} --json"));
    let original = replace_from(&elsewhere, "authority.pem");
    assert_fails(&status(&node), 1, &["was not issued by"]);
    fs::write(node.join("authority.pem"), original).unwrap();
    // The keys are valid again, so only the connection fails.
    assert_fails(&status(&node), 1, &["127.0.0.1:1", "cannot connect"]);
    // A certificate that expires soon causes a warning.
    let expiring = issue_machine_keys(&dir.join("authority"), "node-3", "--days 20");
    let errors = stderr_text(&status(&expiring));
    assert_contains(&errors, "warning: this machine's certificate expires in");
}

/// Starts a page server with TLS, and returns it with its port.
fn server(dir: &TestPath, keys: &TestPath, port: u16) -> (Member, u16) {
    let line = format!("page-server --dir {dir}/heap --listen 127.0.0.1:{port} --keys {keys}");
    let (member, ready) = Member::start_ready(&line);
    (member, crate::common::port(&ready))
}

#[test]
fn tls_cluster_survives_failure_of_each_member() {
    let (dir, keys) = issue_keys();
    let (leader, port) = server(&dir, &keys, 0);
    let station = |n: u32| Member::station(&format!("0.0.0.0:{port} --keys {keys} --station {n}"));
    let (first, second) = (station(1), station(2));
    let local_address = format!("unix:@plurix-127.0.0.1:{port}");
    let mut bank = Workload::bank(&local_address, Some(&keys.join("secret")));
    bank.wait_for_commits(100);
    first.stop_with(Signal::KILL);
    bank.wait_for_commits(100);
    let first = station(1);
    leader.stop_with(Signal::KILL);
    let (leader, _) = server(&dir, &keys, port);
    bank.wait_for_commits(100);
    // A client without keys gets an error, and does not affect the cluster.
    let without_keys = format!("cluster status --join 0.0.0.0:{port}");
    fails(&without_keys, 1, &["--keys"]);
    bank.finish();
    let line = format!("cluster shutdown --join 0.0.0.0:{port} --keys {keys}");
    text(&line);
    for member in [leader, first, second] {
        member.assert_exits(0);
    }
}

#[test]
fn tls_client_reports_server_without_tls() {
    let (dir, keys) = issue_keys();
    let line = format!("page-server --dir {dir}/heap --listen 127.0.0.1:0");
    let (_server, ready) = Member::start_ready(&line);
    let address = format!("0.0.0.0:{}", port(&ready));
    let refused = output(&format!("cluster status --join {address} --keys {keys}"));
    assert_fails(&refused, 1, &["does not use TLS"]);
    // The server still accepts plain connections.
    let status = format!("cluster status --join {address}");
    wait_until("the status", || succeeds(&status));
}

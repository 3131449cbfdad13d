//! `plurix doctor`.

use serde_json::Value;

use super::assert_clean;
use super::sshd::Cluster;
use crate::common::{after_shell_setup, assert_contains, items};

#[test]
#[ignore = "slow"]
fn slow_the_doctor_reports_unreachable_hosts_and_blocked_connections() {
    let Some(cluster) = Cluster::start(None) else {
        return;
    };
    let doctor = |hosts: &str| {
        let line = format!("doctor --json --hosts {hosts}");
        let output = cluster.command(cluster.network.switch(), &line).output();
        let output = output.unwrap();
        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        let failed = items(&report["hosts"]).flat_map(|host| {
            let failed = items(&host["checks"]).filter(|it| it["status"] == "failed");
            failed.map(|it| format!("{}: {}", host["host"], it["name"]).replace('"', ""))
        });
        (output.status.code(), Vec::from_iter(failed).join(", "))
    };
    assert_eq!(doctor("node0,node1"), (Some(0), String::new()));
    cluster.network.partition(0, 1);
    let failed = "node0: TCP to node1, node1: TCP to node0, 10.99.0.1: remote shell";
    let found = doctor("node0,node1,10.99.0.1");
    assert_eq!(found, (Some(1), failed.to_owned()));
    (0..2).for_each(|it| assert_clean(&cluster.tmp(it)));
}

#[test]
fn the_doctor_names_the_remedy_for_a_limit() {
    let output = after_shell_setup("ulimit -f 100000", "doctor").output();
    let output = output.unwrap();
    assert_eq!(output.status.code(), Some(1));
    let text = String::from_utf8_lossy(&output.stdout);
    for part in [
        "warning  userfaultfd",
        "FAILED   file size",
        "ulimit -f unlimited",
    ] {
        assert_contains(&text, part);
    }
}

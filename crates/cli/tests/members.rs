//! Tests of `plurix cluster page-server`, `station`, `status` and `shutdown` as separate processes,
//! including their handling of operator errors.
use std::net::TcpListener;

use rustix::process::Signal;

use crate::common::{
    Member, Scratch, assert_contains, assert_fails, fails, json, output, server_args,
    socket_address, stations, status_json, text, wait_until, write_file,
};

#[test]
fn cluster_starts_reports_status_and_shuts_down() {
    let heap = Scratch::heap();
    let (server, address) = Member::server(&heap, "--heap-bytes 1GiB");
    let (station, ready) = Member::start_ready(&format!("station --join {address} --station 7"));
    assert_eq!(ready["station"], 7);
    let incarnation = ready["incarnation"].as_u64().unwrap();
    assert_eq!(stations(&address), [(7, incarnation)]);
    let status = status_json(&address);
    assert_eq!(status["heap_bytes"], 1u64 << 30);
    let table = text(&format!("cluster status --join {address}"));
    assert!(table.contains(&incarnation.to_string()));
    text(&format!("cluster shutdown --join {address}"));
    assert_eq!((server.wait().0, station.wait().0), (Some(0), Some(0)));
    // After a clean shutdown, the heap restarts in the next term without a rollback.
    let (server, ready) = Member::start_ready(&server_args(&heap));
    assert_eq!(ready["term"], 2);
    assert_eq!(ready["rolled_back"], false);
    server.terminate();
}

#[test]
fn missing_page_server_is_reported() {
    let dir = Scratch::new();
    let unused_address = format!("unix:{dir}/nobody");
    for line in [
        "cluster status --join",
        "cluster shutdown --join",
        "station --connect-timeout 0s --join",
    ] {
        let refused = output(&format!("{line} {unused_address}"));
        assert_fails(&refused, 1, &["cannot connect", "nobody"]);
    }
    let invalid = "cluster status --join nowhere";
    fails(invalid, 2, &["nowhere", "HOST:PORT"]);
}

#[test]
fn station_waits_for_page_server() {
    let heap = Scratch::heap();
    let address = socket_address(&heap);
    let station = Member::start(&format!("station --join {address}"));
    let (server, address) = Member::server(&heap, "");
    wait_until("the station", || stations(&address).len() == 1);
    // The station keeps its incarnation when the page server is killed and restarted.
    let before = stations(&address);
    server.stop_with(Signal::KILL);
    let (_server, address) = Member::server(&heap, "");
    wait_until("the station", || stations(&address) == before);
    assert_eq!(station.stop_with(Signal::INT).0, Some(0));
    assert_eq!(stations(&address), []);
}

#[test]
fn directory_or_port_in_use_is_reported() {
    let dir = Scratch::new();
    let heap = dir.join("heap");
    let (server, _) = Member::server(&heap, "");
    let other = format!("unix:{dir}/other");
    let second = output(&format!("page-server --dir {heap} --listen {other}"));
    let pid = server.pid().as_raw_nonzero().to_string();
    assert_fails(&second, 1, &["in use", &pid]);
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let third = dir.join("third");
    let third = output(&format!("page-server --dir {third} --listen {address}"));
    assert_fails(&third, 1, &["in use", &address]);
}

#[test]
fn public_listener_requires_keys_or_secret() {
    let dir = Scratch::new();
    let heap = dir.join("heap").to_string();
    let open = output(&format!("page-server --dir {heap} --listen 0.0.0.0:0"));
    assert_fails(&open, 1, &["0.0.0.0:0", "--keys", "--insecure-plain"]);
    let open = format!("page-server --dir {heap} --listen 0.0.0.0:0 --insecure-plain");
    fails(&open, 1, &["0.0.0.0:0", "--secret-file"]);
    let short = write_file(&dir, "short", b"short");
    let short = output(&format!("page-server --dir {heap} --secret-file {short}"));
    assert_fails(&short, 1, &["secret", "16"]);
}

#[test]
fn only_correct_secret_is_accepted() {
    let dir = Scratch::new();
    let right = write_file(&dir, "right", b"a secret that is long enough\n");
    let wrong = write_file(&dir, "wrong", b"another one of such a length\n");
    let heap = dir.join("heap");
    let (_server, address) = Member::server(&heap, &format!("--secret-file {right}"));
    for wrong in [String::new(), format!("--secret-file {wrong}")] {
        for command in ["station", "status", "shutdown"] {
            let refused = output(&format!("cluster {command} --join {address} {wrong}"));
            assert_fails(&refused, 1, &["secret"]);
        }
    }
    let secret = format!("--secret-file {right}");
    let _station = Member::station(&format!("{address} {secret}"));
    let status = json(&format!("cluster status --json --join {address} {secret}"));
    assert_eq!(status["stations"].as_array().unwrap().len(), 1);
}

#[test]
fn station_does_not_reconnect_to_different_cluster() {
    let dir = Scratch::new();
    let heap = dir.join("heap");
    let (server, address) = Member::server(&heap, "");
    let station = Member::station(&address);
    server.stop_with(Signal::KILL);
    let other = dir.join("other");
    let _other = Member::start_ready(&format!("page-server --dir {other} --listen {address}"));
    assert_contains(&station.assert_exits(1), "different cluster");
}

#[test]
fn duplicate_station_number_is_rejected() {
    let (_server, address) = Member::temporary_server("");
    let _station = Member::station(&format!("{address} --station 1"));
    let line = format!("station --join {address} --station 1 --connect-timeout 100ms");
    fails(&line, 1, &["s1", "in use"]);
}

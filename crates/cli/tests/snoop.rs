//! Tests of a page server that snoops the pages that a team's stations exchange: by multicast on
//! one host, and by packet capture between hosts.
//!
//! ```text
//!  namespace A: page server, capturing on the bridge
//!    br0  10.78.0.1
//!     ├── to1 ═══ uplink  10.78.0.2   namespace B: station 1
//!     └── to2 ═══ uplink  10.78.0.3   namespace C: station 2
//! ```
use std::time::Duration;

use plurix::CheckpointStrategy;
use plurix::team::CheckpointPolicy;
use plurix_apps::team::Placement;
use serde_json::Value;

use crate::common::namespace::{Kind, Namespace};
use crate::common::workload::{Workload, parse_app};
use crate::common::{
    Member, Scratch, assert_fails, fails, items, json, output, verified, write_file,
};

#[test]
#[ignore = "slow"]
fn slow_snooped_pages_are_not_uploaded_for_checkpoints() {
    let line = "demo water --molecules 500 --steps 12 --json --timeout 60s --stations 3";
    let expected = json(&format!("{line} --checkpoint none"));
    // Without blocking, the run may end before a slow disk has stored the first checkpoint.
    let blocking = "--checkpoint blocking";
    for extra_args in [
        blocking,
        "--kill 2@200ms",
        "--kill 1@250ms --kill server@150ms --checkpoint-interval 20ms",
    ] {
        let options = format!("--team-checkpoint-interval 20ms --snoop multicast {extra_args}");
        let run = verified(&format!("{line} {options}"));
        let (facts, checksum) = (&run["facts"], &expected["facts"]["checksum"]);
        assert_eq!(&facts["checksum"], checksum, "{extra_args}");
        let [snooped, all] = ["snooped_pages", "checkpoint_pages"].map(|fact| facts[fact].as_u64());
        assert!(snooped <= all, "{extra_args}: {run}");
        assert!(snooped > Some(0) || extra_args != blocking, "{run}");
    }
}

#[test]
fn insecure_or_invalid_snoop_options_are_rejected() {
    let dir = Scratch::new();
    let secret = write_file(&dir, "secret", b"a secret of sixteen bytes or more\n");
    let server = format!("page-server --dir {dir}/heap");
    let secret = format!("--secret-file {secret}");
    let refused = output(&format!("{server} --snoop multicast {secret}"));
    assert_fails(&refused, 2, &["--snoop", "secret", "--insecure-plain"]);
    fails(
        &format!("{server} --snoop capture=nowhere0"),
        1,
        &["nowhere0"],
    );
}

#[test]
fn capture_snoops_pages_between_hosts() {
    let Some(server) = Namespace::new(Kind::Network) else {
        return;
    };
    let (Some(first), Some(second)) = (server.add_node(1), server.add_node(2)) else {
        return;
    };
    server.run("ip", "link set lo up");
    server.run("ip", "link add br0 type bridge");
    for (link, station, last) in [("to1", &first, 2), ("to2", &second, 3)] {
        server.run("ip", &format!("link set {link} master br0"));
        station.run("ip", &format!("addr add 10.78.0.{last}/24 dev uplink"));
    }
    server.run("ip", "addr add 10.78.0.1/24 dev br0");
    server.run("ip", "link set br0 up");

    let dir = Scratch::new();
    let secret = write_file(&dir, "secret", b"a secret of sixteen bytes or more\n");
    let credentials = format!("--insecure-plain --secret-file {secret}");
    let address = format!("unix:{dir}/socket");
    let (_server, _) = Member::spawn_ready(server.plurix(&format!(
        "page-server --dir {dir}/heap --listen 10.78.0.1:7700 --listen {address} {credentials} --checkpoint-interval 20ms --keep-checkpoints 1000 \
         --snoop capture=br0"
    )));
    let join = format!("station --join 10.78.0.1:7700 {credentials}");
    let _stations = [first, second].map(|host| (Member::spawn_ready(host.plurix(&join)), host));
    let policy = CheckpointPolicy::every(Duration::from_millis(20));
    let placement = Placement {
        checkpoints: Some(policy.strategy(CheckpointStrategy::Blocking)),
        ..Placement::new(2)
    };
    let app = parse_app("water --molecules 500 --steps 12", placement);
    Workload::start(app, &address, Some(&secret)).finish();
    let line = format!("cluster checkpoint now --json --join {address} {credentials}");
    json(&line);
    let checkpoints = json(&format!("cluster checkpoint list --json --dir {dir}/heap"));
    let has_snooped = |it: &Value| it["snooped_percent"].as_u64() > Some(0);
    assert!(items(&checkpoints).any(has_snooped), "{checkpoints}");
}

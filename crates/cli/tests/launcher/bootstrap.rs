//! Starting an agent on a host with unusable temporary directories or a planted executable.

use std::fs;

use super::shell::Hosts;
use super::{JACOBI, script};
use crate::common::namespace::{Kind, Namespace};
use crate::common::{PLURIX, require_root};

#[test]
fn agent_starts_despite_planted_executable_and_unusable_tmpdir() {
    let is_root = require_root("mounts and other users' files need root");
    if !is_root || Namespace::new(Kind::Mounts).is_none() {
        return;
    }
    let hosts = Hosts::new();
    script(&hosts.dir, "planted", "touch executed; exit");
    // Each host is named after the defect of its temporary directory.
    let login = format!(
        "truncate -r '{PLURIX}' planted; chown 4711 planted; mount --bind planted '{PLURIX}'
         case $1 in
         missing) TMPDIR=/missing ;;
         full) mount -t tmpfs -o size=4k tmp $TMPDIR ;;
         *) mount -t tmpfs -o $1 tmp $TMPDIR ;;
         esac || exit
         HOME=/missing exec sh"
    );
    script(&hosts.dir, "login", &login);
    script(&hosts.dir, "shell", "exec unshare --mount sh login $1");
    let mut run = hosts.run(&format!("--hosts noexec,ro,full,missing {JACOBI} 10"));
    run.summary();
    assert!(!run.log().contains("without host"), "{}", run.log());
    assert!(!fs::exists(hosts.dir.join("executed")).unwrap());
}

//! Threads whose mounts, root or rights differ from those of Plurix.

use std::os::unix::process::CommandExt;

use super::{RESTORED, Sandbox};
use crate::common::require_root;

const RUN: &str = "$PLURIX run --dir ../heap --checkpoint-interval 1h";

fn has_containers() -> bool {
    plurix_skip::require_program("bwrap", &["--dev-bind", "/", "/", "true"])
}

#[test]
fn a_path_in_a_container_does_not_reach_the_files_of_the_host() {
    if !has_containers() {
        return;
    }
    let setup =
        "for d in hidden bound fixed; do mkdir -p $d/empty; echo $d | tee $d/a $d/b $d/c; done
        ln -s $PWD/hidden link";
    let program = "bwrap --dev-bind / / --bind bound $PWD/hidden --ro-bind fixed $PWD/fixed sh -c '
        for d in $PWD/link fixed; do rm $d/a; mv $d/b $d/c; rmdir $d/empty; echo $?; done'";
    let sandbox = Sandbox::new();
    let outcome = sandbox.run(&format!("{setup}; {RUN} {program}"));
    outcome.assert_equals(&sandbox.native(&format!("{setup}; {program}")));
}

#[test]
fn changes_below_a_bind_mount_are_rolled_back() {
    if !has_containers() {
        return;
    }
    let setup = "mkdir -p 'my data/empty'; cd my*; echo 0 | tee counter log old; ln -s /mnt/log link; cd ..";
    let program = "sh -ec 'echo point 1 >&2; until [ -e ../1 ]; do sleep 0.05; done
        bwrap --dev-bind / / --bind my* /mnt --tmpfs /var sh -ec \"cd /mnt; expr \\$(cat counter) + 1 >/var/n
            cat /var/n >counter; echo line >>link; rm /../mnt/old; rmdir empty; mkdir new\"
        echo point 2 >&2; until [ -e ../2 ]; do sleep 0.05; done'";
    let sandbox = Sandbox::new();
    let mut run = sandbox.start(&format!("{setup}; {RUN} {program}"));
    run.wait_for_log("point 1");
    run.checkpoint_and_release();
    run.wait_for_log("point 2");
    let outcome = run.kill_and_finish();
    outcome.assert_logs(RESTORED, true);
    outcome.assert_equals(&sandbox.native(&format!("{setup}; {program}")));
}

#[test]
fn an_unprivileged_child_cannot_delete_the_files_of_root() {
    if !require_root("cannot act as two users") {
        return;
    }
    let script = "mkdir -p d/empty; touch d/old; $PLURIX run sh -c 'touch d/new
        setpriv --reuid 4242 --regid 4242 --clear-groups rm -rf d/*; ls d'";
    let sandbox = Sandbox::new();
    let mut command = sandbox.shell("job", script);
    command.uid(0);
    sandbox
        .spawn(command)
        .finish()
        .assert_prints("empty\nnew\nold\n");
}

#[test]
fn landlock_rules_apply_to_deletions() {
    let sandbox = Sandbox::with_program("landlock.c", "");
    let outcome = sandbox.run("touch a b; $PLURIX run ../landlock");
    outcome.assert_equals(&sandbox.native("touch a b; ../landlock"));
}

//! Rollbacks after power failures, on full disks, and in directories that others change.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;

use rustix::process::{Signal, kill_process};

use super::{Outcome, RESTORED, RUN, Run, Sandbox};
use crate::common::signals::parent;
use crate::common::{KillOnDrop, assert_succeeds, files_in, modify_file, wait_until};

/// A file system on a subdirectory of the sandbox.
struct Mount(PathBuf);

impl Mount {
    /// Runs a script that mounts `$0`. Returns `None` after reporting a skip.
    fn new(sandbox: &Sandbox, name: &str, script: &str) -> Option<Self> {
        let mount = Self(sandbox.0.join(name).to_path_buf());
        let mut shell = mount.shell(&format!("mkdir -p $0; {script}"));
        plurix_skip::or_skip("mounts", plurix_netns::run(&mut shell)).map(|()| mount)
    }

    fn xfs(sandbox: &Sandbox, name: &str) -> Option<Self> {
        let script = "truncate -s 1G $0.img; mkfs.xfs -q $0.img; mount $0.img $0; chown nobody $0";
        Self::new(sandbox, name, script)
    }

    fn shell(&self, script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-ec", script]).arg(&self.0);
        command
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = self.shell("umount -l $0").output();
    }
}

fn conflict_copies(outcome: &mut Outcome) -> Vec<(u32, Vec<u8>)> {
    let is_copy = |path: &PathBuf, _: &mut _| path.to_str().unwrap().contains(".conflict-");
    Vec::from_iter(outcome.files.extract_if(.., is_copy).map(|it| it.1))
}

/// The heap loses all unsynced writes. The program's files keep theirs, unless they are in `disks`.
fn survives_power_failure(disks: &[&str]) -> Option<()> {
    let sandbox = Sandbox::with_program("undo.c", "");
    let disks = disks.iter().map(|it| Mount::xfs(&sandbox, it));
    let disks = disks.collect::<Option<Vec<_>>>()?;
    let script = "exec $PLURIX run --dir ../disk/heap --checkpoint-interval 50ms ../undo writes";
    symlink("disk/heap", sandbox.0.join("heap")).unwrap();
    let mut run = sandbox.start(script);
    run.advance();
    for disk in &disks {
        assert_succeeds(&mut disk.shell("xfs_io -xc shutdown $0"));
    }
    run.signal(Signal::KILL);
    wait_until("the program to end", || run.program().is_none());
    for disk in &disks {
        let remount = "umount -l $0; cp $0.img $0.new; mount -o nouuid $0.new $0";
        assert_succeeds(&mut disk.shell(remount));
    }
    crate::wal_recovery::simulate_reboot(&sandbox.0.join("heap"));
    sandbox.release(2);
    let outcome = sandbox.run(script);
    outcome.assert_equals(&sandbox.native("../undo writes"));
    assert!(outcome.log.contains(RESTORED), "{}", outcome.log);
    Some(())
}

#[test]
fn power_failure_after_the_files_were_written_back() {
    survives_power_failure(&["disk"]);
}

#[test]
fn power_failure_before_the_files_were_written_back() {
    survives_power_failure(&["disk", "job"]);
}

#[test]
fn entries_of_other_processes_are_not_deleted() {
    let sandbox = Sandbox::with_program("undo.c", "");
    let mut run = sandbox.start(&format!("{RUN} --on-conflict roll-back ../undo names"));
    run.advance();
    for name in ["link", "fifo", "output0", "temporary"] {
        let path = sandbox.0.join("job").join(name);
        let _ = fs::remove_file(&path);
        fs::write(path, "foreign").unwrap();
    }
    let mut outcome = run.kill_and_finish();
    let mut foreign = conflict_copies(&mut outcome);
    foreign.extend(outcome.files.remove(&PathBuf::from("temporary")));
    let contents = Vec::from_iter(foreign.iter().map(|it| &it.1));
    assert_eq!(contents, [b"foreign"; 4]);
    outcome.assert_equals(&sandbox.native("../undo names"));
}

#[test]
fn replaced_backups_are_refused() {
    let sandbox = Sandbox::with_program("undo.c", "");
    let script = format!("{RUN} ../undo backups");
    let mut run = sandbox.start(&script);
    run.advance();
    let mut backups = files_in(&sandbox.0.join("job"));
    backups.retain(|it| it.to_str().unwrap().contains(".plurix-"));
    backups.retain(|it| !it.to_str().unwrap().contains("position"));
    let directory = crate::common::TestPath(backups.pop().unwrap());
    let mut backups = files_in(&directory);
    assert_eq!(backups.len(), 2);
    let aside = |it: &PathBuf| sandbox.0.join(it.file_name().unwrap()).0;
    for backup in &backups {
        fs::rename(backup, aside(backup)).unwrap();
        symlink(aside(backup), backup).unwrap();
    }
    assert!(run.kill_program());
    sandbox.release(2);
    while let Some(backup) = backups.pop() {
        let outcome = run.finish();
        outcome.assert_fails(1, "was deleted or replaced");
        outcome.assert_logs(".plurix-undo", false);
        fs::rename(aside(&backup), backup).unwrap();
        run = sandbox.start(&script);
    }
    run.finish()
        .assert_equals(&sandbox.native("../undo backups"));
}

#[test]
fn job_whose_backups_are_deleted_can_continue_with_its_files_as_they_are() {
    let sandbox = Sandbox::with_program("undo.c", "");
    let script = |action| format!("{RUN} --on-conflict {action} ../undo backups");
    let mut run = sandbox.start(&script("stop"));
    run.advance();
    sandbox.run_freely("rm -r .plurix-undo-*").assert_prints("");
    assert!(run.kill_program());
    fs::write(sandbox.0.join("started"), "").unwrap();
    sandbox.release(2);
    run.finish()
        .assert_fails(1, "large0: the job has changed it");
    let outcome = sandbox.run(&script("roll-back"));
    outcome.assert_fails(1, "use '--on-conflict keep'");
    // The program repeats the deletion of this file, whose backup is gone too.
    sandbox.run_freely("touch small0").assert_prints("");
    let outcome = sandbox.run(&script("keep"));
    assert_eq!(outcome.code, Some(0), "{}", outcome.log);
}

#[test]
fn bursts_and_copies_between_descriptors_are_rolled_back() {
    let sandbox = Sandbox::with_program("bursts.c", "");
    fs::write(sandbox.0.join("endless"), "").unwrap();
    let mut run = sandbox.start(&format!("{RUN} ../bursts"));
    run.advance();
    fs::remove_file(sandbox.0.join("endless")).unwrap();
    let outcome = run.kill_and_finish();
    outcome.assert_equals(&sandbox.native("../bursts"));
}

/// Starts `case` of `pins.c`, and lets it pass its only checkpoint.
fn start_pinning<'a>(sandbox: &'a Sandbox, case: &str) -> Run<'a> {
    let options = "--dir ../heap --checkpoint-interval 1h";
    let mut run = sandbox.start(&format!("$PLURIX run {options} ../pins {case}"));
    run.wait_for_log("point 1");
    run.checkpoint_and_release();
    run
}

#[test]
fn writes_through_a_replaced_pinned_descriptor_are_rolled_back() {
    let sandbox = Sandbox::with_program("pins.c", "");
    let mut run = start_pinning(&sandbox, "replace");
    run.wait_for_log("point 2");
    assert!(!run.log().contains("nothing is pinned"));
    let outcome = run.kill_and_finish();
    outcome.assert_equals(&sandbox.native("../pins replace"));
}

#[test]
fn an_append_between_writes_through_a_pinned_descriptor_is_preserved() {
    for case in ["append", "seek"] {
        let sandbox = Sandbox::with_program("pins.c", "");
        let mut run = start_pinning(&sandbox, case);
        run.wait_for_log("appending");
        sandbox.run_freely("echo other >>log; sleep 0.1; touch ../appended");
        run.wait_for_log("point 2");
        assert!(!run.log().contains("nothing is pinned"));
        run.kill_and_finish().assert_fails(0, RESTORED);
        let check = "grep -c other log; seq 0 89999 >expected; grep -v other log | cmp - expected";
        let outcome = sandbox.run_freely(check);
        outcome.assert_prints("1\n");
        outcome.assert_fails(0, "");
    }
}

#[test]
fn stores_to_a_large_mapped_file_are_rolled_back() {
    let sandbox = Sandbox::with_program("stores.c", "");
    let mut run = sandbox.start(&format!("{RUN} ../stores"));
    // Only later checkpoints rely on write tracking.
    (0..2).for_each(|_| run.wait_for_checkpoint());
    run.roll_back().assert_equals(&sandbox.native("../stores"));
}

#[test]
fn a_checkpoint_has_the_earlier_stores_of_another_process() {
    for role in ["store", "receive"] {
        let sandbox = Sandbox::with_program("neighbor.c", "");
        let command = format!("exec ../neighbor {role}");
        let start = || KillOnDrop(sandbox.shell("other", &command).spawn().unwrap());
        let receiver = (role == "receive").then(start);
        let is_ready = || receiver.is_none() || sandbox.0.join("socket").exists();
        wait_until("the socket", is_ready);
        // The other process keeps the file mapped.
        let mut run = sandbox.start(&format!("{RUN} --on-conflict roll-back ../neighbor"));
        run.wait_for_log("point 1");
        run.wait_for_checkpoint();
        let _neighbor = receiver.unwrap_or_else(start);
        fs::write(sandbox.0.join("go"), "").unwrap();
        wait_until("the store", || sandbox.0.join("stored").exists());
        let outcome = run.roll_back();
        outcome.assert_fails(0, "");
        outcome.assert_prints("7\n");
    }
}

#[test]
fn a_checkpoint_does_not_keep_the_lock_of_a_process_that_has_exited() {
    let sandbox = Sandbox::with_program("lock_at_exit.c", "");
    let outcome = sandbox.start(&format!("{RUN} ../lock_at_exit")).finish();
    outcome.assert_equals(&sandbox.native("../lock_at_exit"));
}

#[test]
fn log_that_another_process_has_truncated_is_preserved() {
    let sandbox = Sandbox::with_program("undo.c", "");
    let mut run = sandbox.start(&format!("{RUN} --on-conflict roll-back ../undo writes"));
    run.advance();
    // A change during the job's lease on the file would count as one of its own torn writes.
    std::thread::sleep(std::time::Duration::from_secs(3));
    let log = sandbox.0.join("job/log0");
    // A running companion could notice the truncation first, and accept it as a log rotation.
    let companion = parent(run.program().unwrap()).unwrap();
    kill_process(companion, Signal::STOP).unwrap();
    modify_file(&log, |it| {
        it.truncate(602);
        it[403..452].fill(0);
    });
    let modified = fs::read(log).unwrap();
    kill_process(companion, Signal::KILL).unwrap();
    run.wait_for_log(RESTORED);
    sandbox.release(2);
    let mut outcome = run.finish();
    let copies = conflict_copies(&mut outcome);
    assert!(copies.iter().map(|it| &it.1).eq([&modified]));
    outcome.assert_equals(&sandbox.native("../undo writes"));
}

#[test]
fn read_only_files_mappings_and_clones_are_rolled_back() {
    let sandbox = Sandbox::with_program("undo.c", "");
    let Some(disk) = Mount::xfs(&sandbox, "job") else {
        return;
    };
    // New files get a group that the user namespace does not map.
    assert_succeeds(&mut disk.shell("chmod g+s $0"));
    let run = sandbox.start(&format!("{RUN} ../undo indirect"));
    let outcome = run.roll_back();
    outcome.assert_equals(&sandbox.native("../undo indirect"));
}

#[test]
fn stores_after_one_of_many_mprotect_calls_are_rolled_back() {
    for case in ["protected_before_checkpoint", "protected_after_checkpoint"] {
        let sandbox = Sandbox::with_program("undo.c", "");
        let run = sandbox.start(&format!("{RUN} ../undo {case}"));
        let outcome = run.roll_back();
        outcome.assert_equals(&sandbox.native(&format!("../undo {case}")));
    }
}

#[test]
#[ignore = "slow"]
fn slow_backups_do_not_exhaust_space_or_inodes() {
    const FILL: &str = "for i in $(seq 0 19); do fallocate -l 1M in$i; done;";
    let sandbox = Sandbox::with_program("undo.c", "");
    let native = sandbox.native(&format!("{FILL} ../undo convert"));
    // A backup needs its directory and a hard link, which tmpfs counts as an inode too.
    for limit in ["size=23000k", "nr_inodes=25"] {
        for (option, is_protected) in [("", true), ("--server-option checkpoint=none", false)] {
            let script = format!("mount -t tmpfs -o {limit} tmpfs $0");
            let Some(_disk) = Mount::new(&sandbox, "job", &script) else {
                return;
            };
            let script = format!("{FILL} $PLURIX run {option} ../undo convert");
            let outcome = sandbox.run_freely(&script);
            outcome.assert_equals(&native);
            outcome.assert_logs("cannot recover", !is_protected);
        }
    }
}

#[test]
fn a_job_remains_resumable_if_its_heap_fills_the_disk() {
    let sandbox = Sandbox::new();
    let Some(_disk) = Mount::new(&sandbox, "job", "mount -t tmpfs -o size=99m tmpfs $0") else {
        return;
    };
    let job = "$PLURIX run --dir heap dd if=/dev/zero of=out bs=1M count=10";
    let script = format!("fallocate -l 75M other && ! {job} && rm other && {job}");
    let outcome = sandbox.run_freely(&script);
    outcome.assert_fails(0, "short of space");
}

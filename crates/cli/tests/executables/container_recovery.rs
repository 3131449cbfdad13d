//! Jobs that fail in the middle of a step that runs in a container.

use std::fs;
use std::os::unix::process::CommandExt;

use rustix::process::Signal;

use super::{NOBODY, RESTORED, Run, Sandbox};
use crate::common::signals::{process_tree, signal_all};
use crate::common::{Logged, concurrently, require_root};
use crate::launcher::script;
use crate::launcher::sshd::Cluster;

const RUN: &str = "$PLURIX run --dir ../heap --checkpoint-interval 1h --require-checkpoints";

/// The step. Its container has the job's directory at `/data`, and the sandbox at `/control`.
/// It prints `first` only if it has not started over.
const STEP: &str = r#"
    hold() { echo point $1 >&2; until [ -e /control/$1 ]; do sleep 0.05; done; }
    identity() { echo $$ $(uname -n) $(id -u) $(grep Cap /proc/self/status) $(cat /tmp/data 2>&1)
        read id name rest </proc/$$/stat; echo $id $name; }
    cd /data; attempt=$(cat /control/attempt); before=$(identity); scratch=$(mktemp -d)
    seq 100000 >$scratch/large; echo old >$scratch/small; exec 7>>log; echo a >&7
    hold 1
    echo new >>$scratch/small; seq 5 >>$scratch/large; mkdir $scratch/later; echo b >&7
    hold 2
    echo c >&7; echo $attempt; [ "$before" = "$(identity)" ] && echo same identity
    cd $scratch; ls . /; cksum large small; touch /bin/file 2>/dev/null; echo $?; rm -r $scratch"#;

/// Builds `image`, a root directory with the programs of [`STEP`].
const BUILD_IMAGE: &str = r#"mkdir -p ../image/bin; cd ../image; mkdir data control tmp proc dev
    for name in sh cat cksum grep id ls mkdir mktemp rm seq sleep touch uname; do
        cp $(which $name) bin; cp --parents $(ldd bin/$name | grep -o '/[^ ]*') . || exit
    done"#;

const BUBBLEWRAP: &str = "bwrap --ro-bind ../image / --proc /proc --dev /dev --tmpfs /tmp \
                          --bind . /data --bind .. /control --setenv TMPDIR /tmp";
const APPTAINER: &str = "apptainer --silent exec --no-home --cleanenv -B .:/data,..:/control";

fn has_bubblewrap() -> bool {
    plurix_skip::require_program("bwrap", &["--dev-bind", "/", "/", "true"])
}

fn has_apptainer() -> bool {
    plurix_skip::require_program("apptainer", &["--version"])
        && require_root("cannot provide /dev/fuse")
}

/// Creates a sandbox with `image`, and with the script `step`, which runs [`STEP`] in a container
/// of `runtime`. The image also becomes `image.sif` if `runtime` names that file.
fn sandbox_for(runtime: &str) -> Sandbox {
    let sandbox = Sandbox::new();
    sandbox.native(BUILD_IMAGE).assert_fails(0, "");
    if runtime.contains("image.sif") {
        let build = "HOME=$TMPDIR apptainer --silent build ../image.sif ../image";
        sandbox.native(build).assert_fails(0, "");
    }
    fs::write(sandbox.0.join("inner"), STEP).unwrap();
    fs::write(sandbox.0.join("attempt"), "first").unwrap();
    let command = format!("HOME=$TMPDIR {runtime} sh /control/inner");
    script(&sandbox.0, "step", &command);
    sandbox
}

/// Starts a shell command without privileges. Not every test machine lets users open `/dev/fuse`,
/// so root provides it in a private mount namespace.
fn start<'a>(sandbox: &'a Sandbox, directory: &str, line: &str) -> Run<'a> {
    if !rustix::process::geteuid().is_root() {
        return sandbox.spawn(sandbox.shell(directory, line));
    }
    let outer = format!(
        "mkdir -p ../dev; exec unshare --mount sh -ec 'mount -t tmpfs dev ../dev
        mknod -m 666 ../dev/fuse c 10 229; [ ! -e /dev/fuse ] || mount --bind ../dev/fuse /dev/fuse
        exec setpriv --reuid {NOBODY} --regid {NOBODY} --clear-groups sh -c \"$0\"' '{line}'"
    );
    let mut command = sandbox.shell(directory, &outer);
    command.uid(0);
    sandbox.spawn(command)
}

/// Lets the step pass its hold points, and compares the job with a native run.
#[track_caller]
fn assert_finishes_natively(mut run: Run<'_>) {
    let sandbox = run.sandbox;
    run.wait_for_log(RESTORED);
    (1..=2).for_each(|point| sandbox.release(point));
    let outcome = run.finish();
    fs::write(sandbox.0.join("attempt"), "first").unwrap();
    let native = start(sandbox, "native", "../step").finish();
    assert!(native.text().contains("same identity"), "{}", native.log);
    outcome.assert_equals(&native);
}

/// Kills the job after a checkpoint in the middle of the step, stops it after the restore, and
/// resumes it.
fn kill_stop_and_finish(sandbox: &Sandbox, program: &str) {
    let command = format!("exec {RUN} {program}");
    let mut run = start(sandbox, "job", &command);
    run.wait_for_log("point 1");
    fs::write(sandbox.0.join("attempt"), "later").unwrap();
    run.checkpoint_and_release();
    run.wait_for_log("point 2");
    assert!(run.kill_program(), "{}", run.log());
    run.wait_for_log(RESTORED);
    run.preempt();
    assert_finishes_natively(start(sandbox, "job", &command));
}

#[test]
fn bubblewrap_survives_a_kill_and_a_stop() {
    if !has_bubblewrap() {
        return;
    }
    let isolated = "--unshare-all --die-with-parent --hostname box --uid 7 \
                    --ro-bind-data 8 /tmp/data 8</etc/passwd";
    concurrently(["", isolated], |options| {
        let sandbox = sandbox_for(&format!("{BUBBLEWRAP} {options}"));
        kill_stop_and_finish(&sandbox, "../step");
    });
}

#[test]
#[ignore = "needs Apptainer"]
fn apptainer_survives_a_kill_and_a_stop() {
    if !has_apptainer() {
        return;
    }
    for options in [
        "../image",
        "../image.sif",
        "--containall ../image.sif",
        "--unsquash --writable-tmpfs ../image.sif",
    ] {
        println!("{options}");
        let sandbox = sandbox_for(&format!("{APPTAINER} {options}"));
        kill_stop_and_finish(&sandbox, "../step");
    }
}

/// Makes the host of the job vanish after a checkpoint in the middle of the step.
fn lose_host_and_finish(runtime: &str) {
    let Some(cluster) = Cluster::start(None) else {
        return;
    };
    let sandbox = sandbox_for(runtime);
    let mut run = sandbox.start_on(&cluster, "--checkpoint-interval 1h ../step");
    run.wait_for_log("point 1");
    fs::write(sandbox.0.join("attempt"), "later").unwrap();
    let request = format!("checkpoint {}", sandbox.0.join("heap"));
    Logged::spawn(cluster.command(cluster.network.switch(), &request)).assert_exits(0);
    sandbox.release(1);
    run.wait_for_log("point 2");
    run.crash_host(&cluster);
    assert_finishes_natively(run);
}

#[test]
#[ignore = "slow"]
fn slow_bubblewrap_survives_the_loss_of_its_host() {
    if has_bubblewrap() {
        // A job on several hosts runs as root here, for whom bubblewrap creates no user namespace.
        lose_host_and_finish(&format!("unshare -r {BUBBLEWRAP} --unshare-pid"));
    }
}

#[test]
#[ignore = "needs Apptainer"]
fn apptainer_survives_the_loss_of_its_host() {
    if has_apptainer() {
        lose_host_and_finish(&format!("{APPTAINER} --userns ../image"));
        lose_host_and_finish(&format!("{APPTAINER} --userns ../image.sif"));
    }
}

#[test]
fn a_container_outside_the_job_is_reported() {
    let sandbox = Sandbox::new();
    let client = "cp /bin/sh ../docker; echo 'while :; do sleep 1; done' >run";
    let outcome = sandbox.run(&format!("{client}; {RUN} ../docker run image"));
    outcome.assert_fails(1, "apptainer exec docker://");
}

#[test]
#[ignore = "needs Apptainer"]
fn apptainer_keeps_its_work_when_a_scheduler_warns_all_processes() {
    if !has_apptainer() {
        return;
    }
    let sandbox = sandbox_for(&format!("{APPTAINER} --containall ../image.sif"));
    let command = format!("exec {RUN} sh -c \"trap : USR1; . ../step\"");
    let mut run = start(&sandbox, "job", &command);
    run.wait_for_log("point 1");
    fs::write(sandbox.0.join("attempt"), "later").unwrap();
    signal_all(&process_tree(run.pid()), Signal::USR1);
    run.finish().assert_fails(85, "");
    assert_finishes_natively(start(&sandbox, "job", &command));
}

#[test]
#[ignore = "needs Apptainer"]
fn apptainer_prints_nothing_extra_and_is_refused_a_writable_fuse_mount() {
    if !has_apptainer() {
        return;
    }
    let sandbox = sandbox_for("image.sif");
    let run = |options: &str| {
        let command = format!("apptainer exec --no-home {options} ../image.sif sh -c :");
        start(
            &sandbox,
            "job",
            &format!("HOME=$TMPDIR $PLURIX run {command}"),
        )
        .finish()
    };
    let outcome = run("");
    assert_eq!(outcome.code, Some(0), "{}", outcome.log);
    outcome.assert_logs("fusermount", false);
    run("--writable-tmpfs").assert_logs("add --unsquash", true);
}

#[test]
fn a_mounted_file_that_has_been_replaced_pauses_checkpoints() {
    if !has_bubblewrap() {
        return;
    }
    let program = "bwrap --dev-bind / / --bind a $PWD/b sh -c 'sed -i s/old/new/ a; sleep 999'";
    let run = RUN.replace("1h", "50ms");
    let outcome = Sandbox::new().run(&format!("echo old | tee a b; {run} {program}"));
    outcome.assert_fails(1, "deleted or replaced");
}

#[test]
fn a_directory_in_use_is_not_mistaken_for_its_replacement() {
    if !has_bubblewrap() {
        return;
    }
    let users = [
        "cd a; sh",
        "bwrap --dev-bind / / --bind a /mnt --chdir /mnt sh",
    ];
    concurrently(users, |user| {
        let sandbox = Sandbox::new();
        let step = "echo point 1 >&2; until [ -e $TMPDIR/1 ]; do sleep 0.05; done; rm -f data";
        let program = script(&sandbox.0, "step", &format!("{user} -c '{step}'"));
        let mut run = sandbox.start(&format!("mkdir a; exec {RUN} {program}"));
        run.wait_for_log("point 1");
        run.preempt();
        sandbox.release(1);

        let outcome = sandbox.run("mv a b; mkdir a; touch a/data; $PLURIX resume ../heap");
        outcome.assert_fails(1, "another directory has taken its place");
        assert!(sandbox.0.join("job/a/data").exists());
        let outcome = sandbox.run("rm -r a; mv b a; $PLURIX resume ../heap");
        outcome.assert_fails(0, RESTORED);
    });
}

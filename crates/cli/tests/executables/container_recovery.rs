//! Jobs that fail in the middle of a step that runs in a container.

use std::fs;
use std::os::unix::process::CommandExt;

use rustix::process::Signal;

use super::{HOSTS, NOBODY, RESTORED, Run, Sandbox};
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
    for name in sh bash cat cksum grep id ls mkdir mktemp rm seq sleep touch uname; do
        cp $(which $name) bin; cp --parents $(ldd bin/$name | grep -o '/[^ ]*') . || exit
    done"#;

const BUBBLEWRAP: &str = "bwrap --ro-bind ../image / --proc /proc --dev /dev --tmpfs /tmp \
                          --bind . /data --bind .. /control --setenv TMPDIR /tmp";
const APPTAINER: &str = "apptainer --silent exec --no-home --cleanenv -B .:/data,..:/control";

/// A workflow whose two rules run in containers. The first one is [`STEP`].
const SNAKEFILE: &str = r#"
container: "../image.sif"
rule summarize:
    input: "result"
    output: "summary"
    shell: "cat {input}; cksum {input} >{output}"
rule compute:
    output: "result"
    shell: "sh /control/inner >/data/{output}"
"#;
/// Runs [`SNAKEFILE`], and removes Snakemake's own files, which contain times.
const SNAKEMAKE: &str = "HOME=$(mktemp -d) snakemake --snakefile ../Snakefile --cores 1 --quiet all \
                         --software-deployment-method apptainer \
                         --apptainer-args='--cleanenv -B .:/data,..:/control' \
                         && rm -r .snakemake";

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

/// Returns the commands with which root provides `/dev/fuse` in a private mount namespace. Not
/// every test machine lets users open it.
fn provide_fuse(sandbox: &Sandbox) -> String {
    let dev = sandbox.0.join("dev");
    format!(
        "mkdir -p {dev}; mount -t tmpfs dev {dev}; mknod -m 666 {dev}/fuse c 10 229
        [ ! -e /dev/fuse ] || mount --bind {dev}/fuse /dev/fuse"
    )
}

/// Starts a shell command without privileges, but with access to `/dev/fuse`.
fn start<'a>(sandbox: &'a Sandbox, directory: &str, line: &str) -> Run<'a> {
    if !rustix::process::geteuid().is_root() {
        return sandbox.spawn(sandbox.shell(directory, line));
    }
    let outer = format!(
        "exec unshare --mount sh -ec '{}
        exec setpriv --reuid {NOBODY} --regid {NOBODY} --clear-groups sh -c \"$0\"' '{line}'",
        provide_fuse(sandbox)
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
        "--writable-tmpfs ../image.sif",
        "--unsquash --writable-tmpfs ../image.sif",
    ] {
        println!("{options}");
        let sandbox = sandbox_for(&format!("{APPTAINER} {options}"));
        kill_stop_and_finish(&sandbox, "../step");
    }
}

/// Makes the host of the job vanish after a checkpoint in the middle of the step.
fn lose_host_and_finish(sandbox: &Sandbox) {
    let Some(cluster) = Cluster::start(None) else {
        return;
    };
    cluster.run_on_hosts(&provide_fuse(sandbox));
    let mut shell = cluster.unprivileged_shell(NOBODY);
    shell.arg(format!("exec {RUN} --hosts {HOSTS} ../step </dev/null"));
    let local = sandbox.shell("job", "");
    shell.current_dir(local.get_current_dir().unwrap());
    let variables = local.get_envs();
    shell.envs(variables.filter_map(|(name, value)| Some((name, value?))));
    let mut run = sandbox.spawn(shell);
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
        lose_host_and_finish(&sandbox_for(&format!("{BUBBLEWRAP} --unshare-pid")));
    }
}

#[test]
#[ignore = "needs Apptainer"]
fn apptainer_survives_the_loss_of_its_host() {
    if has_apptainer() {
        for image in ["../image", "../image.sif"] {
            lose_host_and_finish(&sandbox_for(&format!("{APPTAINER} {image}")));
        }
    }
}

#[test]
#[ignore = "needs Apptainer and Snakemake"]
fn apptainer_under_snakemake_survives_a_kill_a_stop_and_the_loss_of_its_host() {
    if !has_apptainer() || !plurix_skip::require_program("snakemake", &["--version"]) {
        return;
    }
    let workflow = |sandbox: &Sandbox| {
        fs::write(sandbox.0.join("Snakefile"), SNAKEFILE).unwrap();
        script(&sandbox.0, "step", SNAKEMAKE);
    };
    let sandbox = sandbox_for("image.sif");
    workflow(&sandbox);
    kill_stop_and_finish(&sandbox, "../step");

    let sandbox = sandbox_for("image.sif");
    workflow(&sandbox);
    lose_host_and_finish(&sandbox);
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
fn apptainer_prints_nothing_extra_and_is_refused_a_persistent_fuse_overlay() {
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
    for options in ["", "--writable-tmpfs"] {
        let outcome = run(options);
        assert_eq!(outcome.code, Some(0), "{}", outcome.log);
        outcome.assert_logs("fusermount", false);
        outcome.assert_logs("Terminating", false);
    }
    sandbox.native("mkdir ../layer").assert_fails(0, "");
    run("--overlay ../layer").assert_logs("add --unsquash", true);
}

#[test]
#[ignore = "needs Apptainer"]
fn apptainer_can_start_containers_while_checkpoints_are_required() {
    if !has_apptainer() {
        return;
    }
    let sandbox = sandbox_for("image.sif");
    let step = format!("HOME=$TMPDIR {APPTAINER} --pid ../image.sif sh -c :");
    script(
        &sandbox.0,
        "step",
        &format!("for i in 1 2 3 4 5 6; do {step} || exit; done"),
    );
    let command = format!("exec {} ../step", RUN.replace("1h", "50ms"));
    let outcome = start(&sandbox, "job", &command).finish();
    outcome.assert_fails(0, "");
    outcome.assert_logs("paused", false);
}

#[test]
#[ignore = "needs Apptainer"]
fn apptainer_keeps_what_is_written_to_its_overlay_between_checkpoints() {
    if !has_apptainer() {
        return;
    }
    let sandbox = sandbox_for(&format!("{APPTAINER} --writable-tmpfs ../image.sif"));
    let inner = r"hold() { echo point $1 >&2; until [ -e /control/$1 ]; do sleep 0.05; done; }
        attempt=$(cat /control/attempt); seq 100000 >/new; echo old >>/bin/ls
        hold 1; echo changed | cat 1<>/new; echo new >>/bin/ls
        hold 2; echo $attempt same identity; cksum /new /bin/ls";
    fs::write(sandbox.0.join("inner"), inner).unwrap();
    let command = format!("exec {RUN} ../step");
    let mut run = start(&sandbox, "job", &command);
    run.wait_for_log("point 1");
    fs::write(sandbox.0.join("attempt"), "later").unwrap();
    run.checkpoint_and_release();
    run.wait_for_log("point 2");
    run.preempt();
    assert_finishes_natively(start(&sandbox, "job", &command));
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
    // The second directory is scratch space.
    let cases = users.map(|user| [(user, "job"), (user, "scratch")]);
    concurrently(cases.concat(), |(user, parent)| {
        let sandbox = Sandbox::new();
        let user = format!("cd ../{parent}; {user}");
        let step = "echo point 1 >&2; until [ -e $TMPDIR/1 ]; do sleep 0.05; done; rm -f data";
        let program = script(&sandbox.0, "step", &format!("{user} -c '{step}'"));
        let mut run = sandbox.start(&format!("mkdir -p ../{parent}/a; exec {RUN} {program}"));
        run.wait_for_log("point 1");
        run.preempt();
        sandbox.release(1);

        let resume_after = |changes: &str| {
            sandbox.run(&format!(
                "(cd ../{parent}; {changes}); $PLURIX resume ../heap"
            ))
        };
        let outcome = resume_after("mv a b; mkdir a; touch a/data");
        outcome.assert_fails(1, "another directory has taken its place");
        assert!(sandbox.0.join(parent).join("a/data").exists());
        let outcome = resume_after("rm -r a; mv b a");
        outcome.assert_fails(0, RESTORED);
    });
}

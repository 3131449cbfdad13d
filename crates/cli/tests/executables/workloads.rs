//! Jobs with many processes, from `programs/workloads.sh` and the README, without privileges.
//!
//! Each job appends the time to its file `progress` after each unit of work. That file is rolled
//! back with the job, so the lines that change after a failure are the units that were repeated.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;

use super::{HOSTS, NOBODY, Outcome, RESTORED, RESTRICT, Run, Sandbox};
use crate::common::{assert_succeeds, poll_every};
use crate::launcher::sshd::Cluster;

const RUN: &str = "exec ../plurix run --dir $PWD/../heap --checkpoint-interval 100ms";
const POLL_PERIOD: Duration = Duration::from_millis(30);

#[derive(Debug, Clone, Copy, PartialEq)]
enum Failure {
    Kill,
    /// A kill on a host with this profile of `restrict.c`.
    Restricted(&'static str),
    Stop,
    HostLoss,
}

fn sandbox() -> Sandbox {
    let (sandbox, mut copy) = (Sandbox::new(), Command::new("cp"));
    copy.args(["-r", "tests/executables/programs/workloads.sh"]);
    copy.arg("../../examples/job/.").arg(&*sandbox.0);
    assert_succeeds(copy.current_dir(env!("CARGO_MANIFEST_DIR")));
    sandbox
}

fn progress(directory: &Path) -> Vec<String> {
    let text = fs::read_to_string(directory.join("progress")).unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

/// Returns the highest number of a checkpoint, which is the third part of a shard's name.
fn latest_checkpoint(path: &Path) -> Option<u64> {
    if let Ok(entries) = fs::read_dir(path) {
        let entries = entries.flatten();
        return entries.filter_map(|it| latest_checkpoint(&it.path())).max();
    }
    let name = path.file_name()?.to_str()?.strip_suffix(".shard")?;
    name.split('-').nth(2)?.parse().ok()
}

/// Waits for `units` of work or the job's end. Each unit restarts the timeout.
fn wait_for_progress(run: &mut Run<'_>, units: usize) -> usize {
    let mut done = 0;
    while done < units && !run.has_exited() {
        done = poll_every(POLL_PERIOD, "progress", || {
            Some(progress(&run.directory).len()).filter(|it| *it != done || run.has_exited())
        });
    }
    done
}

/// Waits for a checkpoint after at least `units` of work. Returns the units that it must contain.
fn wait_for_saved(run: &mut Run<'_>, units: usize) -> usize {
    let (saved, heap) = (wait_for_progress(run, units), run.sandbox.0.join("heap"));
    // The first new shard may be in progress, and the third shows that the second has committed.
    let target = latest_checkpoint(&heap).unwrap_or(0) + 3;
    poll_every(POLL_PERIOD, "a checkpoint", || {
        (latest_checkpoint(&heap) >= Some(target) || run.has_exited()).then_some(saved)
    })
}

fn finish(mut run: Run<'_>) -> (Outcome, Vec<String>) {
    wait_for_progress(&mut run, usize::MAX);
    let (directory, mut outcome) = (run.directory.clone(), run.finish());
    outcome.files.remove(Path::new("progress"));
    assert_eq!(outcome.code, Some(0), "{}", outcome.log);
    (outcome, progress(&directory))
}

/// Injects `failure` while the job's progress is within `units`, and checks the result and the
/// repeated work. Returns `false` if the job was too fast for that.
fn survives(command: &str, native: &Outcome, failure: Failure, units: [usize; 2]) -> bool {
    let (sandbox, mut line, mut tools) = (sandbox(), format!("{RUN} {command}"), None);
    if let Failure::Restricted(profile) = failure {
        let built = Sandbox::with_program(RESTRICT, "");
        let restrict = tools.insert(built).0.join("restrict");
        line = line.replacen("exec", &format!("exec {restrict} {profile}"), 1);
    }
    let (mut shell, mut cluster) = (sandbox.shell("job", &line), None);
    if failure == Failure::HostLoss {
        let Some(hosts) = Cluster::start(None) else {
            return true;
        };
        shell = cluster.insert(hosts).unprivileged_shell(NOBODY);
        shell.arg(format!("{RUN} --hosts {HOSTS} {command} </dev/null"));
        shell.current_dir(sandbox.0.join("job"));
    }
    let mut run = sandbox.spawn(shell);
    let (saved, before) = (wait_for_saved(&mut run, units[0]), progress(&run.directory));
    assert!(!run.log().contains("paused"), "{}", run.log());
    if before.len() > units[1] || run.has_exited() {
        finish(run).0.assert_equals(native);
        return false;
    }
    match &cluster {
        Some(cluster) => run.crash_host(cluster),
        None if failure != Failure::Stop => _ = run.kill_program(),
        None => {
            run.signal(Signal::TERM);
            let stopped = run.finish();
            if stopped.code == Some(0) {
                return false;
            }
            stopped.assert_fails(85, "");
            run = sandbox.start(&line);
        }
    }
    let (outcome, after) = finish(run);
    outcome.assert_equals(native);
    let unchanged = before.iter().zip(&after).take_while(|it| it.0 == it.1);
    let (done, kept) = (before.len(), unchanged.count());
    let repeated = done - kept;
    eprintln!("{command}: {failure:?} repeated {repeated} of {done} units");
    assert!(kept >= saved && (failure != Failure::Stop || repeated == 0));
    outcome.log.contains(RESTORED)
}

/// Runs `command` with each failure, within the given percentages of its work. The amount of work
/// grows until every failure has come in time.
fn test(requirement: &str, command: &str, failures: &[(Failure, [usize; 2])]) {
    if !plurix_skip::require_program("sh", &["-c", requirement]) {
        return;
    }
    let mut failures = failures.to_vec();
    for size in [1, 2, 4] {
        let (sandbox, command) = (sandbox(), format!("{command} {size}"));
        let (native, all) = finish(sandbox.start(&command));
        let units = |percent| all.len() * percent / 100;
        failures.retain(|it| !survives(&command, &native, it.0, it.1.map(units)));
        if failures.is_empty() {
            return;
        }
    }
    panic!("{command} had no checkpoint in time for {failures:?}");
}

macro_rules! workloads {
    ($($name:ident: $requirement:literal,)*) => {$(
        #[test]
        #[ignore = "group 7 of .ci/run"]
        fn $name() {
            let mut failures = vec![(Failure::Kill, [20, 90]), (Failure::Stop, [10, 85])];
            failures.push((Failure::HostLoss, [10, 90]));
            if !$requirement.contains("mpi") {
                failures.extend(["docker", "rhel8"].map(|it| (Failure::Restricted(it), [10, 90])));
            }
            test($requirement, concat!("../workloads.sh ", stringify!($name)), &failures);
        }
    )*};
}

workloads! {
    steps: "command -v xz",
    bwa: "command -v bwa && command -v samtools && command -v /usr/bin/python3",
    make: "command -v make && command -v cc",
    pool: "command -v /usr/bin/python3",
    sklearn: "/usr/bin/python3 -c 'import sklearn'",
    asyncio: "command -v /usr/bin/python3",
    lammps: "command -v mpirun && command -v lmp",
    lammps_with_srun: "command -v mpirun && command -v lmp",
    mpich_with_srun: "command -v mpicc.mpich && command -v mpiexec.mpich",
}

#[test]
#[ignore = "group 7 of .ci/run"]
fn readme_example_survives_the_loss_of_its_host_in_each_step() {
    let failures = [25, 50, 75].map(|step| (Failure::HostLoss, [step; 2]));
    let requirement = "command -v python3 && command -v xz";
    test(requirement, "../job.sh", &failures);
}

//! Launcher tests with a real Slurm. The controller runs in the bridge's network namespace, and
//! four nodes each run in their own.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use plurix_skip::require_program;
use rustix::process::Signal;
use serde_json::Value;

use super::{JACOBI, assert_clean, path_with, start_long_job};
use crate::common::network::{Host, Network};
use crate::common::signals::{process_tree, signal_all};
use crate::common::{
    KillOnDrop, Logged, PLURIX, TestPath, assert_contains, assert_succeeds, job, proc_file,
    require_root, set_mode, wait_until, write_file,
};

const NODES: usize = 4;

struct Slurm {
    network: Network,
    daemons: Vec<KillOnDrop>,
}

impl Slurm {
    /// Starts the Slurm daemons. Returns `None` if the test must be skipped.
    fn start() -> Option<Self> {
        Self::with_cpus_per_node(1)
    }

    fn with_cpus_per_node(cpus: usize) -> Option<Self> {
        require_root("slurmd needs root").then_some(())?;
        let programs = ["munged", "slurmctld", "slurmd"];
        let has_programs = programs.iter().all(|it| require_program(it, &["-V"]));
        has_programs.then_some(())?;
        let network = Network::new(NODES)?;
        let path = network.dir().to_owned();
        let (dir, controller) = (path.display(), &network.switch().ip);
        let hostname = fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
        let hostname = hostname.trim().split('.').next().unwrap();
        let mut config = format!(
            "ClusterName=test\nSlurmctldHost={hostname}({controller})\nSlurmUser=root\n\
             AuthInfo=socket={dir}/munge.socket,cred_expire=5\nStateSaveLocation={dir}/state\n\
             SlurmdSpoolDir={dir}/spool-%n\nSlurmctldPidFile={dir}/slurmctld.pid\n\
             SlurmdPidFile={dir}/%n.pid\nSlurmctldLogFile={dir}/slurmctld.log\n\
             SlurmdLogFile={dir}/%n.log\nProctrackType=proctrack/linuxproc\n\
             TaskPlugin=task/none\nMpiDefault=none\nSelectType=select/cons_tres\n\
             SelectTypeParameters=CR_CPU\n\
             SlurmdParameters=config_overrides\nSchedulerParameters=batch_sched_delay=0,sched_interval=2\n"
        );
        for (number, host) in network.hosts().iter().enumerate() {
            config += &format!("NodeName=node{number} NodeAddr={} CPUs={cpus}\n", host.ip);
        }
        config += "PartitionName=all Nodes=ALL Default=YES State=UP\n\
                   PartitionName=shared Nodes=node0 OverSubscribe=FORCE:4 State=UP\n";
        write_file(&path, "slurm.conf", config.as_bytes());
        let key = write_file(&path, "munge.key", &[7; 32]);
        set_mode(&key, 0o600);
        let mut slurm = Self {
            network,
            daemons: Vec::new(),
        };
        fs::create_dir(slurm.tmp()).unwrap();
        let munge = format!(
            "--foreground --force --socket={dir}/munge.socket --key-file={dir}/munge.key \
             --pid-file={dir}/munge.pid --seed-file={dir}/munge.seed"
        );
        slurm.daemon(None, "munged", &munge);
        wait_until("munged", || path.join("munge.socket").exists());
        slurm.daemon(None, "slurmctld", "-D");
        (0..NODES).for_each(|it| slurm.daemon(Some(it), "slurmd", &format!("-D -N node{it}")));
        wait_until("idle nodes", || {
            let states = slurm
                .client("sinfo", "--noheader --partition=all --format=%D-%t")
                .output();
            states.unwrap().stdout == format!("{NODES}-idle\n").as_bytes()
        });
        Some(slurm)
    }

    fn tmp(&self) -> TestPath {
        self.network.dir().join("tmp")
    }

    fn command(&self, host: &Host, program: &str, arguments: &str) -> Command {
        let (mut command, dir) = (host.command(program, arguments), self.network.dir());
        command.env("SLURM_CONF", dir.join("slurm.conf"));
        command.env("PATH", path_with(Path::new(PLURIX).parent().unwrap()));
        command.env("TMPDIR", self.tmp()).current_dir(dir);
        command
    }

    fn client(&self, program: &str, arguments: &str) -> Command {
        self.command(self.network.switch(), program, arguments)
    }

    fn is_idle(&self) -> bool {
        let jobs = self.client("squeue", "--noheader").output().unwrap();
        std::thread::sleep(Duration::from_millis(100));
        jobs.status.success() && jobs.stdout.is_empty()
    }

    /// Waits until the queue is empty. `progress` must keep changing meanwhile.
    fn wait_until_idle<T: PartialEq>(&self, progress: impl Fn() -> T) {
        while !self.is_idle() {
            let before = progress();
            wait_until("progress", || progress() != before || self.is_idle());
        }
    }

    fn daemon(&mut self, node: Option<usize>, program: &str, arguments: &str) {
        let host = node.map_or(self.network.switch(), |it| self.network.host(it));
        let mut command = self.command(host, program, arguments);
        command.stdout(Stdio::null()).stderr(Stdio::null());
        self.daemons.push(KillOnDrop(command.spawn().unwrap()));
    }
}

#[test]
#[ignore = "slow"]
fn slow_slurm_runs_batch_script_and_survives_launcher_and_node_loss() {
    let Some(slurm) = Slurm::start() else {
        return;
    };
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/slurm/plurix.sbatch");
    let mut sbatch = slurm.client("sbatch", "--output=batch.out --error=batch.err");
    let job = format!("--json {} fill 4 x", job::program());
    sbatch.arg(script).args(job.split(' '));
    assert!(sbatch.output().unwrap().status.success());
    wait_until("the end of the batch job", || slurm.is_idle());
    let read = |name| fs::read_to_string(slurm.network.dir().join(name)).unwrap();
    let sample = serde_json::from_str::<Value>(&read("batch.out"));
    let sample = sample.unwrap_or_else(|_| panic!("{}", read("batch.err")));
    assert_eq!(sample["facts"]["output"], "filled\nx\n");
    assert_eq!(sample["stations"], NODES);
    assert_clean(&slurm.tmp());

    let allocate = format!("--nodes={NODES} --no-kill --no-shell");
    assert_succeeds(&mut slurm.client("salloc", &allocate));
    let launch = |line: &str| {
        let mut command = slurm.client(PLURIX, &format!("demo {line}"));
        command.env("SLURM_JOB_ID", "2");
        command.env("SLURM_JOB_NODELIST", "node[0-3]");
        Logged::spawn(command)
    };
    let mut first = launch(&format!("--dir stopped {JACOBI} 1000000"));
    first.wait_for_log(" phases,");
    let mut steps = process_tree(first.pid());
    steps.retain(|it| proc_file(*it, "cmdline").starts_with("srun"));
    signal_all(&steps, Signal::TERM);
    first.assert_exits(85);

    let (first, line) = start_long_job(launch);
    drop(first);
    let mut run = launch(&line);
    run.wait_for_log("attaching");
    slurm.network.crash(1);
    // Mark the crashed node as down, because Slurm itself would notice only after `SlurmdTimeout`.
    let down = "update NodeName=node1 State=DOWN Reason=test";
    assert!(slurm.client("scontrol", down).status().unwrap().success());
    run.summary();
}

#[test]
#[ignore = "slow"]
fn slow_a_step_of_the_real_srun_does_not_run_twice_after_a_failure() {
    let Some(slurm) = Slurm::start() else {
        return;
    };
    let dir = slurm.network.dir();
    // The step kills the job's shell, which is a failure of the job, and outlives it.
    let step = "echo first >>log; kill -KILL $1; until [ -e ended ]; do sleep 0.1; done
        echo second >>log";
    let script = r#"#!/bin/sh
        plurix run --dir job sh -c 'srun --time=5 sh step.sh $$; :'
        echo "exit $?"; touch ended; until grep -q second log; do sleep 0.1; done"#;
    write_file(dir, "step.sh", step.as_bytes());
    write_file(dir, "job.sh", script.as_bytes());
    assert_succeeds(&mut slurm.client("sbatch", "--output=out job.sh"));
    let read = |name| fs::read_to_string(dir.join(name)).unwrap_or_default();
    slurm.wait_until_idle(|| read("log"));
    let output = read("out");
    assert_eq!(read("log"), "first\nsecond\n", "{output}");
    assert_contains(&output, "outside the job: `srun --time=5 sh step.sh");
    assert_contains(&output, "exit 1\n");
}

#[test]
#[ignore = "slow"]
fn slow_steps_inside_a_job_behave_like_those_of_slurm() {
    let Some(slurm) = Slurm::with_cpus_per_node(2) else {
        return;
    };
    let dir = slurm.network.dir();
    let steps = r#"show='echo $SLURM_PROCID $SLURM_LOCALID $SLURM_NTASKS $SLURM_STEP_NUM_TASKS \
            $SLURM_CPUS_ON_NODE $SLURM_CPUS_PER_TASK $SLURM_GTIDS $SLURM_STEP_NODELIST $PMI_RANK $A'
        for options in '' -n1 '-n1 -c1' '-N1 -n1 --exclusive' '-n3 -O' --mpi=pmi2 --export=ALL,A=b
        do srun $options sh -c "$show" | sort; done
        seq 2 | srun --label cat | sort; seq 2 | srun --input=1 cat; srun -n1 -l printf end
        srun -n1 --chdir=/usr pwd
        srun --output=out-%2t sh -c 'echo $SLURM_PROCID; echo error >&2'; sort out-00 out-01
        srun sh -c 'exit $((SLURM_PROCID + 3))'; echo $?
        srun sh -c '[ $SLURM_PROCID = 0 ] && kill -USR1 $$; exit 200'; echo $?
        srun -n1 missing; echo $?; srun -n3 true; echo $?"#;
    let script = r#"#!/bin/sh
        sh steps.sh >native; plurix run --dir job sh steps.sh >protected
        srun -n1 sh -c 'echo $SLURM_STEP_ID' >next-step"#;
    write_file(dir, "steps.sh", steps.as_bytes());
    write_file(dir, "job.sh", script.as_bytes());
    assert_succeeds(&mut slurm.client("sbatch", "--nodes=1 --ntasks=2 --output=out job.sh"));
    let read = |name| fs::read_to_string(dir.join(name)).unwrap_or_default();
    slurm.wait_until_idle(|| read("native") + &read("protected"));
    assert_eq!(read("protected"), read("native"), "{}", read("out"));
    // Slurm has run the 15 native steps and the one of Plurix's agent, but none of the job's.
    assert_eq!(read("next-step"), "16\n", "{}", read("out"));
}

/// Tasks 1 and 2 of an array need three minutes. Task 3 holds a device that prevents checkpoints.
#[test]
#[ignore = "takes four minutes"]
fn requeued_array_tasks_outlast_their_time_limit_or_stop_without_progress() {
    let Some(slurm) = Slurm::start() else {
        return;
    };
    let dir = slurm.network.dir();
    let script = r#"#!/bin/bash
        echo >>allocations-$SLURM_ARRAY_TASK_ID
        plurix run --requeue bash -c '[ $0 != 3 ] || exec 9</dev/fuse
            for i in $(seq 180); do echo $i; echo $i >>file-$0; sleep 1; done' $SLURM_ARRAY_TASK_ID
        echo "exit $?""#;
    write_file(dir, "job.sh", script.as_bytes());
    let options = "--array=1-3 --time=1 --output=out-%a --error=err-%a job.sh";
    assert_succeeds(&mut slurm.client("sbatch", options));
    let read = |name: &str, task| fs::read_to_string(dir.join(format!("{name}-{task}")));
    slurm.wait_until_idle(|| [1, 2].map(|it| read("file", it).unwrap_or_default().len()));
    let numbers = String::from_iter((1..=180).map(|it| format!("{it}\n")));
    for task in [1, 2] {
        let errors = read("err", task).unwrap();
        let printed = read("out", task).unwrap();
        assert_eq!(printed, format!("{numbers}exit 0\n"), "{errors}");
        assert_eq!(read("file", task).unwrap(), numbers, "{errors}");
        assert!(read("allocations", task).unwrap().len() >= 4);
    }
    assert!(read("err", 3).unwrap().contains("is not requeued"));
    assert_eq!(read("allocations", 3).unwrap().len(), 1);
}

/// Four tasks of an unprivileged user share one node and its `/tmp`. Each needs 100 seconds.
#[test]
#[ignore = "needs Apptainer, and takes four minutes"]
fn apptainer_tasks_of_an_array_outlast_two_time_limits() {
    let has_apptainer = require_program("apptainer", &["--version"]);
    let Some(slurm) = has_apptainer.then(Slurm::start).flatten() else {
        return;
    };
    let dir = slurm.network.dir();
    set_mode(dir, 0o777);
    set_mode(&slurm.tmp(), 0o777);
    // The build directory may not be accessible to other users.
    fs::copy(PLURIX, dir.join("plurix")).unwrap();
    let script = r#"#!/bin/bash
        task=$SLURM_ARRAY_TASK_ID; echo >>allocations-$task; export HOME=$PWD
        ./plurix run --requeue apptainer --silent exec -B /usr,$PWD image bash -c 'for i in $(seq 100)
            do sh -c "echo $0-$i >>/tmp/part.\$\$; sleep 1; cat /tmp/part.\$\$; rm /tmp/part.\$\$"
            done >result-$0' $task
        echo "exit $?""#;
    write_file(dir, "job.sh", script.as_bytes());
    // The container uses the host's programs.
    fs::create_dir_all(dir.join("image/usr")).unwrap();
    for name in ["bin", "lib", "lib64"] {
        symlink(format!("usr/{name}"), dir.join("image").join(name)).unwrap();
    }
    let submit = "--reuid 65534 --regid 65534 --clear-groups sbatch --partition=shared \
                  --array=1-4 --time=1 --output=out-%a --error=err-%a job.sh";
    assert_succeeds(&mut slurm.client("setpriv", submit));
    let read = |name: &str, task| fs::read_to_string(dir.join(format!("{name}-{task}")));
    wait_until("four concurrent tasks", || {
        let states = slurm.client("squeue", "--noheader --format=%t").output();
        states.unwrap().stdout == b"R\nR\nR\nR\n"
    });
    slurm.wait_until_idle(|| [1, 2, 3, 4].map(|it| read("result", it).unwrap_or_default()));

    for task in 1..=4 {
        let errors = read("err", task).unwrap();
        let lines = String::from_iter((1..=100).map(|it| format!("{task}-{it}\n")));
        assert_eq!(read("out", task).unwrap(), "exit 0\n", "{errors}");
        assert_eq!(read("result", task).unwrap(), lines, "{errors}");
        assert!(read("allocations", task).unwrap().len() >= 3, "{errors}");
    }
}

/// The job has started on a CPU with an extension that only the last node has. Each node's daemon
/// has its own mount namespace.
#[test]
#[ignore = "slow"]
fn slow_requeue_excludes_nodes_with_an_unsuitable_cpu() {
    let Some(slurm) = Slurm::start() else {
        return;
    };
    let dir = slurm.network.dir();
    let script = r#"#!/bin/bash
        echo $SLURMD_NODENAME >>nodes
        (echo flags : avx9000; cat /proc/cpuinfo) >cpuinfo
        program=(sh -c 'touch held; until [ -e released ]; do sleep 0.1; done; echo done >result')
        if [ ! -e released ]; then
            mount --bind cpuinfo /proc/cpuinfo
            plurix run --dir job "${program[@]}" &
            until [ -e held ]; do sleep 0.1; done; kill $!; wait; touch released
            umount --lazy /proc/cpuinfo
        fi
        [ $SLURMD_NODENAME != node3 ] || mount --bind cpuinfo /proc/cpuinfo
        plurix run --requeue --dir job "${program[@]}""#;
    write_file(dir, "job.sh", script.as_bytes());
    let options = "--time=10 --open-mode=append --output=out job.sh";
    assert_succeeds(&mut slurm.client("sbatch", options));
    let read = |name| fs::read_to_string(dir.join(name)).unwrap_or_default();
    slurm.wait_until_idle(|| read("nodes"));
    assert_eq!(read("result"), "done\n", "{}", read("out"));
    assert_eq!(read("nodes"), "node0\nnode1\nnode2\nnode3\n");
}

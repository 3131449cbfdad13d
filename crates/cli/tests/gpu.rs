//! The GPU examples give the output of an undisturbed run after each fault, with each strategy.
//!
//! The examples are in a separate workspace, so these tests are ignored by default.
//! `cargo xtask gpu` builds the examples and runs the tests.

use std::fs;
use std::process::Command;
use std::sync::OnceLock;

use rustix::process::{Pid, Signal, kill_process};

use crate::common::{
    Member, Scratch, TestPath, assert_contains, assert_fails, assert_succeeds, concurrently,
    files_in, job, json_of, plurix, stderr_text, wait_for, write_file,
};
use crate::silent_failures::cluster::Cluster;

const PROGRAMS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../gpu/target/debug");
const JOB_OPTIONS: &str = "--workers 2 --checkpoint-interval 10ms";

/// Each example with the strategies that apply to it.
const CASES: [(&str, &str); 5] = [
    ("heat", "read-back"),
    ("heat", "journal"),
    ("render", "re-upload"),
    ("render", "read-back"),
    ("render", "journal"),
];

/// The contents of the files that an example has written.
type Files = Vec<Vec<u8>>;

fn files(dir: &TestPath) -> Files {
    Vec::from_iter(files_in(dir).iter().map(|path| fs::read(path).unwrap()))
}

/// Returns the arguments with which `example` writes its files to `out`. The heat grid is larger
/// than its journal, so that a recovery needs both a read-back and a replay, and large
/// enough to be read back in the background.
fn arguments(example: &str, out: &TestPath) -> String {
    match example {
        "heat" => format!("--size 384 --steps 8 --out {out}/heat.png"),
        _ => format!("--width 96 --height 64 --frames 12 --out {out}"),
    }
}

/// Returns a command that runs `example` on one thread, without a cluster.
fn standalone(example: &str, arguments: &str) -> Command {
    let mut command = Command::new(format!("{PROGRAMS}/gpu-{example}"));
    command.args(arguments.split_whitespace());
    command.env("PLURIX_WORKERS", "1");
    command
}

/// Returns the standard output and the files of an undisturbed run.
fn expected(example: &str) -> &'static (String, Files) {
    static HEAT: OnceLock<(String, Files)> = OnceLock::new();
    static OTHER: OnceLock<(String, Files)> = OnceLock::new();
    let result = if example == "heat" { &HEAT } else { &OTHER };
    result.get_or_init(|| {
        let out = Scratch::new();
        let output = assert_succeeds(&mut standalone(example, &arguments(example, &out)));
        let text = String::from_utf8(output.stdout).unwrap();
        let files = files(&out);
        assert!(!files.is_empty() && files.windows(2).all(|pair| pair[0] != pair[1]));
        (text.replace(&out.to_string(), ""), files)
    })
}

/// A run of `gpu-faults`, which fails if the team does not resume from its latest checkpoint.
struct Run {
    example: &'static str,
    /// The executable and its arguments.
    line: String,
    dir: Scratch,
    out: Scratch,
}

impl Run {
    fn new(fault: &str, (example, strategy): (&'static str, &str)) -> Self {
        let (dir, out) = (Scratch::new(), Scratch::new());
        let arguments = format!("{} --strategy {strategy}", arguments(example, &out));
        Self {
            example,
            line: format!("{PROGRAMS}/gpu-faults {fault} {dir}/victim {example} {arguments}"),
            dir,
            out,
        }
    }

    fn start(&self) -> Member {
        Member::start(&format!("run {JOB_OPTIONS} {}", self.line))
    }

    /// Waits until the fault is injected, and returns the affected process.
    fn victim(&self) -> Pid {
        let read = || fs::read_to_string(self.dir.join("victim")).ok();
        let text = wait_for("the fault", || read().filter(|text| !text.is_empty()));
        let (pid, deferred_bytes) = text.split_once(' ').unwrap();
        assert!(self.example != "heat" || deferred_bytes != "0");
        Pid::from_raw(pid.parse().unwrap()).unwrap()
    }

    /// Waits for `job`, which prints the example's output, and checks the result.
    fn check(&self, job: Member) {
        let (text, errors) = job.wait_with_output();
        let (expected_text, expected_files) = expected(self.example);
        assert_eq!(text.replace(&self.out.to_string(), ""), *expected_text);
        let is_equal = files(&self.out) == *expected_files;
        assert!(is_equal, "{}: {errors}", self.line);
    }
}

#[test]
#[ignore = "run by cargo xtask gpu"]
fn examples_survive_a_kill() {
    for case in CASES {
        let run = Run::new("stall", case);
        let job = run.start();
        kill_process(run.victim(), Signal::KILL).unwrap();
        run.check(job);
    }
}

#[test]
#[ignore = "run by cargo xtask gpu"]
fn examples_survive_a_device_loss() {
    for case in CASES {
        let run = Run::new("destroy", case);
        let job = run.start();
        run.victim();
        run.check(job);
    }
}

#[test]
#[ignore = "run by cargo xtask gpu"]
fn examples_survive_a_silent_host_loss() {
    concurrently(CASES, |case| {
        let Some(cluster) = Cluster::start(1) else {
            return;
        };
        let run = Run::new("stall", case);
        json_of(cluster.client("submit", &format!("--json {JOB_OPTIONS} {}", run.line)));
        let number = &cluster.query("jobs")[0]["number"];
        let job = Member::spawn(cluster.client("logs", &format!("{number} --follow")));
        let (victim, network) = (run.victim(), &cluster.network);
        let has_victim = |host: &usize| network.host(*host).processes().contains(&victim);
        network.crash(cluster.workers().into_iter().find(has_victim).unwrap());
        run.check(job);
    });
}

#[test]
#[ignore = "run by cargo xtask gpu"]
fn render_uses_the_model_and_textures_of_the_user() {
    let dir = Scratch::new();
    let faces = "v 0 0 0\nv 1 0 0\nv 1 1 0\nv 0 1 0\nvt 0 0\nvt 1 0\nvt 1 1\nvt 0 1\n\
                 mtllib quad.mtl\nusemtl paint\nf 1/1 2/2 3/3 4/4\n";
    let model = write_file(&dir, "quad.obj", faces.as_bytes());
    write_file(&dir, "quad.mtl", b"newmtl paint\nmap_Kd paint.png\n");
    write_file(&dir, "paint.png", &expected("heat").1[0]);
    write_file(&dir, "other.png", &expected("render").1[0]);
    let render = |texture: &str| {
        let out = Scratch::new();
        let line = format!("--width 96 --height 64 --frames 1 --out {out} --obj {model} {texture}");
        assert_succeeds(&mut standalone("render", &line));
        files(&out)
    };
    let from_material = render("");
    assert!(from_material == render(&format!("--texture {dir}/paint.png")));
    assert!(from_material != render(&format!("--texture {dir}/other.png")));
}

#[test]
#[ignore = "run by cargo xtask gpu"]
fn a_missing_adapter_is_an_error() {
    let mut heat = standalone("heat", "");
    heat.env("VK_ICD_FILENAMES", "/missing");
    let output = heat.env_remove("VK_DRIVER_FILES").output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert_contains(&stderr_text(&output), "no Vulkan adapter");
}

#[test]
#[ignore = "run by cargo xtask gpu"]
fn a_job_without_an_adapter_resumes_once_a_driver_is_installed() {
    let (dir, out) = (Scratch::new(), Scratch::new());
    let (drivers, arguments) = (out.join("drivers"), arguments("heat", &out));
    let run = |options: &str| {
        let line = format!("run --dir {dir} {options} {PROGRAMS}/gpu-heat {arguments}");
        let mut run = plurix(&line);
        run.env("VK_ICD_FILENAMES", &drivers)
            .env_remove("VK_DRIVER_FILES");
        run
    };
    let output = run("--stations 2").output().unwrap();
    assert_fails(&output, 1, &["the job cannot continue: no Vulkan adapter"]);
    std::os::unix::fs::symlink("/usr/share/vulkan/icd.d", &drivers).unwrap();
    assert_succeeds(&mut run(""));
    let image = fs::read(out.join("heat.png")).unwrap();
    assert_eq!(image, expected("heat").1[0]);
}

#[test]
#[ignore = "run by cargo xtask gpu"]
fn the_opencl_example_builds_and_reports_a_missing_driver() {
    let (dir, source) = (Scratch::new(), "../../examples/c/opencl_heat.c");
    let mut heat = Command::new(job::compile_c_team(source, &dir, &["-lOpenCL"]));
    let output = heat.arg("1").env("OCL_ICD_VENDORS", &*dir).output();
    assert_fails(&output.unwrap(), 1, &["no OpenCL driver"]);
}

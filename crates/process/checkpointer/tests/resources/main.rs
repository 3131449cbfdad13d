//! Each kind of kernel state is either restored exactly, or refused by name while it exists.
//!
//! Every C program in this directory is a test that checks itself; see `resource.h`. It runs under
//! three companions in turn. The first two leave a checkpoint and exit, which kills the program.
//! The tests are repeated on the restricted hosts that `../restrict.c` imitates.

#[cfg(all(target_os = "linux", target_arch = "x86_64"))]
mod companion;

use std::net::TcpListener;
use std::os::unix::net::{UnixDatagram, UnixListener};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::{env, fs};

use libtest_mimic::{Arguments, Failed, Trial};

/// Makes this executable a companion. The value is the number of earlier companions.
const GENERATION: &str = "PLURIX_TEST_GENERATION";
const RESTORES: u32 = 2;
/// The exit code of `restrict.c` if it cannot create its namespaces.
const EXIT_SKIPPED: i32 = 77;
const NOBODY: u32 = 65534;
/// The profiles of `restrict.c`, each with the tests that use something which it denies or refuses.
const PROFILES: [(&str, &str); 3] = [
    ("", ""),
    ("rhel8", "pidfd shared_files random_tree seccomp limits"),
    (
        "container",
        "pidfd unshare layout terminal ipc segments seccomp limits epoll job_control threads socket_rights",
    ),
];

/// Held by each test of sockets. Between two companions, another test could take its ports.
static PORTS: Mutex<()> = Mutex::new(());

fn main() -> Result<(), Failed> {
    #[cfg(all(target_os = "linux", target_arch = "x86_64"))]
    if let Ok(generation) = env::var(GENERATION) {
        return companion::run(generation.parse()?);
    }
    let mut trials = Vec::new();
    for entry in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/resources"))? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        for (profile, excluded) in PROFILES {
            if let Some(name) = name.strip_suffix(".c")
                && !excluded.split(' ').any(|it| it == name)
            {
                let name = format!("{profile} {name}").trim().replace(' ', "::");
                let path = entry.path();
                let trial = Trial::test(name, move || test(&path, profile));
                let is_supported = cfg!(all(target_os = "linux", target_arch = "x86_64"));
                trials.push(trial.with_ignored_flag(!is_supported));
            }
        }
    }
    libtest_mimic::run(&Arguments::from_args(), trials).exit()
}

fn test(source: &Path, profile: &str) -> Result<(), Failed> {
    let name = source.file_name().unwrap_or_default().to_string_lossy();
    let _ports = name.starts_with("socket").then(|| PORTS.lock());
    let (native, job) = (tempfile::tempdir()?, tempfile::tempdir()?);
    let program = job.path().join("program");
    let flags = ["-pthread", "-lm", "-lrt", "-o"];
    run(Command::new("cc").arg(source).args(flags).arg(&program))?;
    let mut companion = Command::new("/proc/self/exe");
    if !profile.is_empty() {
        let [restrict, copy] = ["restrict", "companion"].map(|it| job.path().join(it));
        let source = source.with_file_name("../restrict.c");
        run(Command::new("cc").arg(source).arg("-o").arg(&restrict))?;
        // The build directory may not be accessible to other users.
        if fs::hard_link(env::current_exe()?, &copy).is_err() {
            run(Command::new("cp").arg(env::current_exe()?).arg(&copy))?;
        }
        companion = Command::new(restrict);
        companion.arg(profile).arg(copy);
    }
    // Root tests the unprivileged case, too.
    let give_away = |path: &Path| std::os::unix::fs::chown(path, Some(NOBODY), Some(NOBODY));
    if give_away(&program).and(give_away(job.path())).is_ok() {
        companion.uid(NOBODY).gid(NOBODY);
    }
    companion.current_dir(&job);
    // `socket_outside.c` connects to these services.
    let [service, log] = ["service", "log"].map(|it| job.path().join(it));
    let _local = (UnixListener::bind(&service)?, UnixDatagram::bind(&log)?);
    let _ = give_away(&service).and(give_away(&log));
    let remote = TcpListener::bind("127.0.0.1:0")?;
    let port = remote.local_addr()?.port();
    fs::write(job.path().join("port"), port.to_ne_bytes())?;
    for generation in 0..=RESTORES {
        if !run(companion.env(GENERATION, generation.to_string()))? {
            return Ok(());
        }
    }
    let mut command = Command::new(&program);
    run(command.stdin(Stdio::piped()).current_dir(&native)).map(drop)
}

/// Runs a command that must succeed. Returns `false` after reporting a skip.
fn run(command: &mut Command) -> Result<bool, Failed> {
    let output = command.output()?;
    let log = String::from_utf8_lossy(&output.stderr);
    match output.status.code() {
        Some(0) => {}
        Some(EXIT_SKIPPED) => plurix_skip::skip("namespaces", log),
        _ => return Err(format!("{command:?}: {}\n{log}", output.status).into()),
    }
    Ok(output.status.success())
}

//! Kernels that lack features, and hosts whose CPUs differ.

use std::fs;
use std::process::Command;

use super::{HOSTS, RESTORED, RESTRICT, RUN, Sandbox};
use crate::common::{PLURIX, assert_contains, assert_succeeds, concurrently};
use crate::launcher::script;
use crate::launcher::sshd::Cluster;

/// Features whose fallbacks do not depend on each other.
const OPTIMIZATIONS: &str = "fallocate,sched_setattr,MADV_HUGEPAGE,MADV_POPULATE_WRITE,\
                             MADV_REMOVE,MFD_NOEXEC_SEAL,MFD_EXEC,O_DIRECT,SEEK_DATA";

#[test]
fn teams_run_without_optional_kernel_features() {
    let sandbox = Sandbox::with_program("without.c", "");
    for features in [
        "userfaultfd",
        "UFFDIO_CONTINUE",
        "UFFDIO_WRITEPROTECT",
        &format!("UFFDIO_COPY,UFFDIO_ZEROPAGE,{OPTIMIZATIONS}"),
    ] {
        let outcome = sandbox.native(&format!(
            "../without {features} $PLURIX demo jacobi --side 100 --iterations 20 --stations 2 \
             --json"
        ));
        assert_eq!(outcome.code, Some(0), "{features}: {}", outcome.log);
        assert_contains(outcome.text(), r#""verified": true"#);
        assert_contains(outcome.text(), r#""failures": []"#);
    }
}

#[test]
fn scripts_recover_without_namespaces_and_without_newer_system_calls() {
    let tools = Sandbox::with_program(RESTRICT, "");
    concurrently(["docker", "rhel8"], |profile| {
        let restrict = format!("{} {profile}", tools.0.join("restrict"));
        let sandbox = Sandbox::with_program("large_stencil.c", "-fopenmp");
        // The shell must find itself and its child under their former ids.
        let script = "sh -c 'sleep 999 & ../large_stencil 8 20 | cat >result; kill $!; wait $!; echo $?; \
                      read id rest </proc/$$/stat; sh -c \"test \\$PPID = $id\" && echo parent'";
        let run = sandbox.start(&format!("{restrict} {RUN} {script}"));
        let native = sandbox.native(script);
        assert_eq!(native.text(), "143\nparent\n");
        run.roll_back().assert_equals(&native);
        let doctor = sandbox.native(&format!("{restrict} $PLURIX doctor"));
        assert_eq!(doctor.code, Some(0), "{}", doctor.text());
        let has_advice = doctor.text().contains("user.max_user_namespaces");
        assert_eq!(has_advice, profile == "docker");
    });
}

#[test]
#[ignore = "slow"]
fn slow_executables_recover_without_optional_kernel_features() {
    let tools = Sandbox::with_program("without.c", "");
    let without = tools.0.join("without");
    let last = format!("PAGEMAP_SCAN,{OPTIMIZATIONS}");
    concurrently(["userfaultfd", "UFFDIO_REGISTER", &last], |features| {
        let sandbox = Sandbox::with_program("process.c", "-DSPARSE_SHIFT=16");
        let run = sandbox.start(&format!("{without} {features} {RUN} ../process"));
        run.roll_back().assert_equals(&sandbox.native("../process"));
    });
}

#[test]
fn host_that_forbids_tracing_is_refused_with_the_remedy() {
    let sandbox = Sandbox::with_program("without.c", "");
    let outcome = sandbox.native("../without ptrace $PLURIX run true");
    outcome.assert_fails(1, "kernel.yama.ptrace_scope");
}

#[test]
fn checkpoint_depends_neither_on_the_xsave_area_nor_on_the_vdso() {
    let sandbox = Sandbox::with_program("portable.c", "-Wl,-z,lazy");
    let mut run = sandbox.start(&format!("{RUN} ../portable"));
    run.advance();
    run.wait_for_log("is in a signal handler");
    let outcome = run.kill_and_finish();
    assert_eq!(outcome.code, Some(0), "{}", outcome.log);
}

#[test]
fn loader_is_patched_before_the_first_signal_thread_or_checkpoint() {
    let sandbox = Sandbox::with_program("trampoline.c", "-Wl,-z,lazy");
    for event in ["signal", "thread"] {
        let options = "--checkpoint-interval 1h";
        let script = format!("$PLURIX run {options} sh -c '../trampoline {event} && echo done'");
        sandbox.native(&script).assert_prints("done\n");
    }
    let mut run = sandbox.start(&format!(
        "{RUN} sh -c '../trampoline checkpoint && echo done'"
    ));
    run.advance();
    run.kill_and_finish().assert_prints("done\n");
}

#[test]
fn cpu_level_hides_extensions_or_is_refused() {
    let sandbox = Sandbox::with_program("cpu_level.c", "");
    let command = format!("exec {RUN} --cpu x86-64-v2 sh -c ../cpu_level");
    let mut run = sandbox.start(&command);
    let cpus = fs::read_to_string("/proc/cpuinfo").unwrap();
    if !cpus.contains(" cpuid_fault") {
        return run.finish().assert_fails(1, "lacks CPUID faulting");
    }
    run.wait_for_log("point 1");
    run.preempt();
    sandbox.release(1);
    let outcome = sandbox.run(&command);
    outcome.assert_fails(0, RESTORED);
    outcome.assert_prints(
        "start: hidden\nrestored: hidden\nthread: hidden\nblocked: hidden\nfault handled\n",
    );
}

/// Returns the option for a remote shell with which each host has one additional CPU extension.
fn with_extensions(sandbox: &Sandbox, extensions: [&str; 3]) -> String {
    let cpus = fs::read_to_string("/proc/cpuinfo").unwrap();
    let dir = sandbox.0.join("");
    for (host, extension) in HOSTS.split(',').zip(extensions) {
        fs::write(dir.join(host), format!("flags : {extension}\n{cpus}")).unwrap();
    }
    let body = format!(
        "host=$1; shift\n\
         printf '%s\\n' \"mount --bind {dir}/$host /proc/cpuinfo; $*\" >{dir}/command-$$\n\
         exec ssh $host unshare --mount sh {dir}/command-$$"
    );
    format!("--ssh {}", script(&dir, "shell", &body))
}

#[test]
#[ignore = "slow"]
fn slow_job_on_mixed_cpus_survives_the_loss_of_its_host() {
    let sandbox = Sandbox::with_program("streams.c", "");
    let Some(cluster) = Cluster::start(None) else {
        return;
    };
    let shell = with_extensions(&sandbox, ["avx9000", "avx8000", ""]);
    let mut run = sandbox.start_on(&cluster, &format!("{shell} ../streams count"));
    run.wait_for_log("point 1");
    run.wait_for_remote_checkpoint(&cluster);
    run.crash_host(&cluster);
    run.wait_for_log(RESTORED);
    (1..=2).for_each(|point| sandbox.release(point));
    run.finish()
        .assert_equals(&sandbox.native("../streams count"));
}

#[test]
#[ignore = "slow"]
fn slow_mixed_cpus_are_examined_before_a_failure() {
    let (sandbox, Some(cluster)) = (Sandbox::new(), Cluster::start(None)) else {
        return;
    };
    let shell = with_extensions(&sandbox, ["avx9000", "avx8000", ""]);
    let line = format!("doctor --hosts node0,node2 {shell}");
    let doctor = cluster.command(cluster.network.switch(), &line);
    let outcome = sandbox.spawn(doctor).finish();
    assert_contains(outcome.text(), "ok       resume from node2");
    assert_contains(outcome.text(), "no check failed");
    let command = sandbox.command_on(&cluster, "node0,node1", &format!("{shell} true"));
    let outcome = sandbox.spawn(command).finish();
    assert_contains(&outcome.log, "no other host can take over");
}

#[test]
fn the_doctor_fails_if_only_a_restore_fails() {
    let sandbox = Sandbox::with_program("without.c", "");
    let outcome = sandbox.native("../without PR_SET_MM $PLURIX doctor");
    assert_contains(outcome.text(), "FAILED   checkpoint and restore");
    assert_contains(outcome.text(), "cannot restore the program break");
    assert_contains(outcome.text(), "1 check failed");
}

#[test]
fn executables_run_where_memory_files_are_not_executable_by_default() {
    const SETTING: &str = "/proc/sys/vm/memfd_noexec";
    if !rustix::process::geteuid().is_root() || !fs::exists(SETTING).unwrap() {
        return plurix_skip::skip("root", "vm.memfd_noexec requires root and Linux 6.3");
    }
    // The setting applies only to the PID namespace.
    let script = format!("echo 1 >{SETTING} && {PLURIX} run true </dev/null");
    let arguments = ["--pid", "--fork", "--mount-proc", "sh", "-c", &script];
    assert_succeeds(Command::new("unshare").args(arguments));
}

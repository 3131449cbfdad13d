//! Kernels that lack features, and hosts whose CPUs differ.

use super::{RUN, Sandbox};
use crate::common::{assert_contains, concurrently};

/// Features whose fallbacks do not depend on each other.
const OPTIMIZATIONS: &str = "fallocate,sched_setattr,MADV_HUGEPAGE,MADV_POPULATE_WRITE,\
                             MADV_REMOVE,MFD_NOEXEC_SEAL,MFD_EXEC,O_DIRECT,SEEK_DATA";

#[test]
fn teams_run_without_optional_kernel_features() {
    let Some(sandbox) = Sandbox::with_program("without.c", "") else {
        return;
    };
    for features in [
        "userfaultfd",
        "UFFDIO_CONTINUE",
        "UFFDIO_WRITEPROTECT",
        &format!("UFFDIO_COPY,UFFDIO_ZEROPAGE,{OPTIMIZATIONS}"),
    ] {
        let outcome = sandbox.native(&format!(
            "../without {features} $PLURIX run jacobi --side 100 --iterations 20 --stations 2 --json"
        ));
        assert_eq!(outcome.code, Some(0), "{features}: {}", outcome.log);
        assert_contains(outcome.text(), r#""verified": true"#);
        assert_contains(outcome.text(), r#""failures": []"#);
    }
}

#[test]
fn executables_recover_without_optional_kernel_features() {
    let Some(tools) = Sandbox::with_program("without.c", "") else {
        return;
    };
    let (without, last) = (
        tools.0.join("without"),
        format!("PAGEMAP_SCAN,{OPTIMIZATIONS}"),
    );
    concurrently(["userfaultfd", "UFFDIO_REGISTER", &last], |features| {
        let sandbox = Sandbox::with_program("process.c", "-DSPARSE_SHIFT=16").unwrap();
        let run = sandbox.start(&format!("{without} {features} {RUN} ../process"));
        run.roll_back().assert_equals(&sandbox.native("../process"));
    });
}

#[test]
fn host_that_forbids_tracing_is_refused_with_the_remedy() {
    let Some(sandbox) = Sandbox::with_program("without.c", "") else {
        return;
    };
    let outcome = sandbox.native("../without ptrace $PLURIX run true");
    outcome.assert_fails(1, "kernel.yama.ptrace_scope");
}

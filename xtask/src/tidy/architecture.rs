//! Confines the details of x86-64 in the checkpointer to its `arch` directories, so that a port has
//! only those to fill in.

use super::Violation;
use super::tokens::walk;
use crate::repository::Repository;

/// The crates that the rule applies to.
const CHECKED: [&str; 4] = [
    "crates/process/checkpointer/src/",
    "crates/process/undo/src/",
    "crates/cluster/companion/src/",
    "crates/core/coherence/src/",
];

/// Registers, instructions, and the means to use or to decode them.
#[rustfmt::skip]
const MACHINE_NAMES: &[&str] = &[
    "rax", "rbx", "rcx", "rdx", "rsi", "rdi", "rbp", "rsp", "rip", "r8", "r9", "r10", "r11", "r12",
    "r13", "r14", "r15", "orig_rax", "eflags", "fs_base", "gs_base", "asm", "global_asm",
    "iced_x86", "is_x86_feature_detected", "__asm", "__asm__", "__builtin_cpu_supports",
];

/// Parts of identifiers, in lower case.
const MACHINE_FRAGMENTS: [&str; 7] = [
    "x86", "ia32", "mmintrin", "xsave", "xstate", "cpuid", "rdtsc",
];

/// The system calls that aarch64 and RISC-V lack, without the prefix `SYS_`.
#[rustfmt::skip]
const LEGACY_CALLS: &[&str] = &[
    "access", "alarm", "arch_prctl", "chmod", "chown", "creat", "dup2", "epoll_create",
    "epoll_wait", "eventfd", "fork", "futimesat", "get_thread_area", "getdents", "getpgrp",
    "inotify_init", "ioperm", "iopl", "lchown", "link", "lstat", "mkdir", "mknod", "modify_ldt",
    "open", "pause", "pipe", "poll", "readlink", "rename", "renameat", "rmdir", "select",
    "set_thread_area", "signalfd", "stat", "symlink", "time", "unlink", "ustat", "utime", "utimes",
    "vfork",
];

/// Checks all Rust and C files of the checkpointer's crates.
pub(crate) fn check(repository: &Repository) -> Vec<Violation> {
    let mut violations = Vec::new();
    for directory in CHECKED {
        for (path, text) in repository.files_under(directory, "") {
            violations.extend(check_file(path, text));
        }
    }
    violations
}

fn check_file(path: &str, text: &str) -> Vec<Violation> {
    let mut violations = Vec::new();
    if path.contains("/arch/") {
        return violations;
    }
    let mut check_name = |line, name: &str| {
        if is_specific_to_x86(name) {
            let message = format!("{name} is specific to x86-64; move its use to arch/x86_64");
            violations.push(Violation::new(path, line, message));
        }
    };
    match path.rsplit_once('.') {
        Some((_, "rs")) => {
            // Another rule reports a file that cannot be tokenized.
            let tokens = text.parse().unwrap_or_default();
            walk(tokens, &mut |line, name, _| check_name(line, name));
        }
        Some((_, "c" | "h")) => walk_c(text, check_name),
        _ => {}
    }
    violations
}

/// Calls `visit` with the line number and the text of each word in C source, including comments.
fn walk_c(text: &str, mut visit: impl FnMut(usize, &str)) {
    for (index, line) in text.lines().enumerate() {
        for word in line.split(|it: char| !it.is_alphanumeric() && it != '_') {
            visit(index + 1, word);
        }
    }
}

fn is_specific_to_x86(name: &str) -> bool {
    if let Some(call) = name.strip_prefix("SYS_") {
        return LEGACY_CALLS.contains(&call);
    }
    let lower_case = name.to_lowercase();
    MACHINE_NAMES.contains(&name) || MACHINE_FRAGMENTS.iter().any(|it| lower_case.contains(it))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn x86_details_are_rejected_outside_arch() {
        for (path, source, expected) in [
            ("src/tracer/a.rs", "registers.rip += 2;", 1),
            ("src/tracer/a.rs", "call(libc::SYS_open)", 1),
            ("src/tracer/a.rs", "use core::arch::x86_64::_rdtsc;", 2),
            ("src/tracer/a.rs", "const XSAVE_BYTES: usize = 576;", 1),
            ("src/tracer/a.rs", "call(libc::SYS_openat) // not rip", 0),
            ("src/a.c", "__asm__ volatile(\"pause\");", 1),
            ("src/a.h", "__builtin_ia32_pause();", 1),
            ("src/a.c", "syscall(SYS_openat);", 0),
            ("src/arch/x86_64/a.rs", "registers.rip += 2;", 0),
        ] {
            assert_eq!(check_file(path, source).len(), expected, "{source}");
        }
    }
}

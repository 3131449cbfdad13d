//! The third-party suites: their units, command lines and result formats.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};

/// The interpreter to which Debian's `libpython3.11-testsuite` belongs.
pub(super) const PYTHON: &str = "/usr/bin/python3.11";

/// CPython test modules that take a few seconds.
const SHORT_MODULES: &str = "\
    test_os test_posix test_fileio test_file test_shutil test_tempfile test_pathlib test_mmap \
    test_fcntl test_select test_epoll test_pty test_time test_resource test_dbm \
    test_dbm_dumb test_shelve test_gzip test_posixpath test_fileinput \
    test_asyncio.test_unix_events test_asyncio.test_selector_events test_asyncio.test_sendfile \
    test_asyncio.test_streams test_bz2";

/// CPython test modules that take too long for a sample.
const SLOW_MODULES: &str = "\
    test_socket test_subprocess test_io test_tarfile test_mailbox test_threading test_signal \
    test_zipfile test_logging test_asyncio.test_events test_asyncio.test_subprocess";

/// Stressors that need no privileges, and neither exhaust the host nor affect other processes.
const STRESSORS: &str = "\
    access alarm chdir chmod chown clock context copy-file cpu dentry dir dirdeep dnotify dup env \
    epoll eventfd exit-group fallocate fcntl fiemap fifo file-ioctl filename flock fork fp-error \
    fpunch full futex get getdent getrandom hdd inotify itimer kcmp lease link locka lockf \
    lockofd longjmp madvise malloc matrix memcpy memfd mincore mknod mmap mprotect mq mremap msg \
    msync mutex nanosleep null open peterson pidfd pipe poll pthread pty qsort readahead regs \
    remap rename revio seal seek sem sem-sysv sendfile shm shm-sysv sigabrt sigfd sigfpe signal \
    sigpending sigpipe sigq sigsegv sock sockfd splice switch symlink sync-file tee timer timerfd \
    touch udp urandom utime vfork vm vm-rw wait xattr yield zero zlib";

/// Options that reduce the default sizes. Each affects only the stressor that it names.
const STRESSOR_SIZES: &str = "\
    --chdir-dirs=64 --copy-file-bytes=128M --dentries=128 --dirdeep-inodes=200 \
    --fallocate-bytes=4M --fiemap-bytes=4M --hdd-bytes=4M \
    --malloc-bytes=4K --malloc-max=1024 --memfd-bytes=4M --memfd-fds=16 --mmap-bytes=4M \
    --mremap-bytes=4M --msync-bytes=4M --open-max=128 --pthread-max=16 --pty-max=8 \
    --readahead-bytes=4M --revio-bytes=4M --seek-size=4M --shm-bytes=1M --shm-objs=4 \
    --shm-sysv-bytes=1M --shm-sysv-segs=4 --sync-file-bytes=4M --timer-freq=1000 \
    --timerfd-freq=1000 --vm-bytes=4M --vm-rw-bytes=4M";

/// The outcome of each test, such as `passed`, `failed` or `skipped`, by the test's name.
pub(super) type Outcomes = BTreeMap<String, &'static str>;

/// Tests that one command runs.
#[derive(Clone, Copy)]
pub(super) enum Unit {
    /// A module of CPython's test suite.
    Python(&'static str),
    /// A stressor of stress-ng, which counts as one test.
    Stressor(&'static str),
}

/// Returns whether both suites are installed, and reports a skip otherwise.
pub(super) fn are_installed() -> bool {
    plurix_skip::require_program(PYTHON, &["-c", "import test.test_os"])
        && plurix_skip::require_program("stress-ng", &["--version"])
}

impl Unit {
    pub(super) fn all() -> impl Iterator<Item = Self> {
        let modules = SHORT_MODULES.split(' ').chain(SLOW_MODULES.split(' '));
        let stressors = STRESSORS.split(' ').map(Self::Stressor);
        modules.map(Self::Python).chain(stressors)
    }

    pub(super) fn named(name: &str) -> Result<Self> {
        let unit = Self::all().find(|unit| unit.name() == name);
        unit.with_context(|| format!("unknown unit `{name}`: expected one listed in {}", file!()))
    }

    pub(super) fn name(self) -> &'static str {
        let (Self::Python(name) | Self::Stressor(name)) = self;
        name
    }

    pub(super) fn is_slow(self) -> bool {
        SLOW_MODULES.split(' ').any(|name| name == self.name())
    }

    /// Appends the program and its arguments to `command`. The program writes its results to the
    /// file `results`, which rolls back with the job.
    pub(super) fn append_arguments(self, command: &mut Command, results: &Path, is_killed: bool) {
        // The first checkpoint of stress-ng can take a second, and has to precede the kill.
        let seconds = if is_killed { "2" } else { "1" };
        match self {
            Self::Python(module) => command
                .args([PYTHON, "-m", "test", module])
                // These tests crash the test runner on kernels without UDP-Lite.
                .args(["--ignore", "*UDPLITE*", "--junit-xml"]),
            Self::Stressor(name) => command
                .args([
                    "stress-ng",
                    &format!("--{name}=1"),
                    "--verify",
                    "-t",
                    seconds,
                ])
                .args(STRESSOR_SIZES.split(' '))
                .arg("--log-file"),
        };
        command.arg(results);
    }

    pub(super) fn parse_results(self, results: &str) -> Outcomes {
        match self {
            _ if results.is_empty() => Outcomes::new(),
            Self::Python(_) => parse_junit(results),
            Self::Stressor(name) => [(name.to_owned(), stressor_outcome(results))].into(),
        }
    }
}

fn stressor_outcome(log: &str) -> &'static str {
    let has_failure = log.contains(" fail: ") || log.contains(" error: ");
    if has_failure || !log.contains(" successful run completed") {
        "failed"
    } else if log.contains("skipping") || log.contains("skipped") {
        "skipped"
    } else {
        "passed"
    }
}

/// Parses CPython's JUnit XML. Text in it is escaped, so each `<` starts a tag.
fn parse_junit(xml: &str) -> Outcomes {
    let mut outcomes = Outcomes::new();
    for case in xml.split("<testcase").skip(1) {
        // CPython writes no attributes for a test that has a failed or skipped subtest.
        let attributes = case.strip_prefix(" name=\"").unwrap_or("unnamed\"");
        let name = attributes.split('"').next().unwrap_or_default();
        let mut name = name.trim_start_matches("test.").to_owned();
        // Some modules run a test several times, with different configurations.
        while outcomes.contains_key(&name) {
            name.push('+');
        }
        let outcome = if case.contains("<error") || case.contains("<failure") {
            "failed"
        } else if case.contains("<skipped") {
            "skipped"
        } else if case.contains("result=\"completed\"") {
            "passed"
        } else {
            "incomplete"
        };
        outcomes.insert(name, outcome);
    }
    outcomes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_junit_test_case_has_its_own_outcome() {
        let xml = r#"<testsuite errors="1"><testcase name="test.a" result="completed" />
            <testcase name="test.a" result="completed"><error type="OSError" /></testcase>
            <testcase name="test.b" result="completed"><skipped>x</skipped></testcase>
            <testcase /></testsuite>"#;
        let expected = [
            ("a", "passed"),
            ("a+", "failed"),
            ("b", "skipped"),
            ("unnamed", "incomplete"),
        ];
        assert_eq!(
            parse_junit(xml),
            expected.map(|(test, it)| (test.to_owned(), it)).into()
        );
    }

    #[test]
    fn an_unsuccessful_stressor_has_failed() {
        assert_eq!(stressor_outcome("[1] successful run completed"), "passed");
        assert_eq!(stressor_outcome("[1] unsuccessful run completed"), "failed");
    }
}

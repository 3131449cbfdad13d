//! Tests that kill the process or exhaust its resources. Each one re-executes the test binary to
//! run a scenario through an otherwise ignored test.

use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Output, Stdio};

use super::faults::{Station, stations};
use super::*;

const SCENARIO_VARIABLE: &str = "PLURIX_VIEW_SCENARIO";

/// Runs `scenario` in a child process.
fn run_scenario(scenario: &str) -> Output {
    Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "view::tests::subprocess::not_a_test_scenario"])
        .args(["--ignored", "--nocapture"])
        .env(SCENARIO_VARIABLE, scenario)
        .stdout(Stdio::null())
        .output()
        .unwrap()
}

fn signal_of(scenario: &str) -> Option<i32> {
    run_scenario(scenario).status.signal()
}

fn stderr_of(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
#[ignore = "run in a child process by the tests below"]
fn not_a_test_scenario() {
    match std::env::var(SCENARIO_VARIABLE).as_deref() {
        Ok("unrelated sigsegv") => with_view(|| read_byte(16)),
        Ok("unrelated sigbus") => with_view(read_past_end_of_file),
        Ok("overflow") => with_view(|| assert!(recurse(1) > 0)),
        Ok("no handler") => {
            let view = native_views(4096).remove(0);
            view.handle().slice::<u8>(0, 1).unwrap().to_vec();
        }
        Ok("panic") => panic_in_the_callback(),
        Ok("many views") => many_views(),
        Ok("many mappings") => many_mappings(),
        other => panic!("unknown scenario {other:?}"),
    }
}

/// Runs `f` after verifying that page fault handling is active.
fn with_view(f: fn()) {
    let stations = stations(1);
    with_fault_stack(|| {
        for station in &stations {
            assert_eq!(station.handle().slice::<u8>(4096, 1).unwrap()[0], 1);
        }
        f();
    })
    .unwrap();
}

fn read_byte(address: usize) {
    // SAFETY: none. This invalid read is meant to kill the process.
    unsafe { std::ptr::with_exposed_provenance::<u8>(address).read_volatile() };
}

fn read_past_end_of_file() {
    let file = tempfile::tempfile().unwrap();
    file.set_len(4096).unwrap();
    let mapped = plurix_sys::MappedFile::new(file.try_clone().unwrap(), 4096).unwrap();
    file.set_len(0).unwrap();
    let mut byte = [0];
    mapped.read(0, &mut byte);
    std::hint::black_box(byte);
}

#[expect(unconditional_recursion, reason = "overflows the stack deliberately")]
fn recurse(depth: u64) -> u64 {
    let frame = std::hint::black_box([depth; 100]);
    recurse(frame[3] + 1) + frame[5]
}

struct PanickingHandler;

impl FaultHandler for PanickingHandler {
    fn fault(&self, page: PageNumber, _required: Access) {
        panic!("fault on page {page}");
    }
}

fn panic_in_the_callback() {
    let mut view = native_views(4096).remove(0);
    view.set_fault_handler(Arc::new(PanickingHandler)).unwrap();
    let touch = || view.handle().slice::<u8>(0, 1).unwrap()[0];
    with_fault_stack(touch).unwrap();
}

fn many_views() {
    let new = || View::reserve(4096, None).unwrap();
    let registered: Vec<_> = (0..64).map(|_| Station::new(new(), 1)).collect();
    let result = new().set_fault_handler(Arc::new(PanickingHandler));
    assert!(matches!(result, Err(Error::TooManyViews { max: 64 })));
    drop(registered);
    assert!(new().set_fault_handler(Arc::new(PanickingHandler)).is_ok());
}

/// Makes every other page of 600 MiB accessible, which would exceed `vm.max_map_count`.
fn many_mappings() {
    const PAGES: u32 = 150 << 10;
    let mut view = View::reserve(u64::from(PAGES) * 4096, Some(Mechanism::Mprotect)).unwrap();
    // Spurious faults must be resolved without the protocol.
    view.set_fault_handler(Arc::new(PanickingHandler)).unwrap();
    for page in (0..PAGES).step_by(2).map(PageNumber) {
        let access = [Access::Read, Access::Write][page.0 as usize / 2 % 2];
        view.set_access(page.into(), access).unwrap();
        assert_eq!(view.access(page), access);
    }
    let handle = view.handle();
    let access_pages = || {
        for page in (0..u64::from(PAGES)).step_by(2) {
            let mut bytes = handle.slice_mut::<u8>(page * 4096, 1).unwrap();
            match page % 4 {
                0 => assert_eq!(bytes[0], 0),
                _ => bytes[0] = 1,
            }
        }
    };
    with_fault_stack(access_pages).unwrap();
    // Enough VMAs must remain for other mappings.
    let others: Result<Vec<_>, _> = (0..100).map(|_| View::reserve(4096, None)).collect();
    assert_eq!(others.unwrap().len(), 100);
}

#[test]
fn faults_outside_views_still_kill_process() {
    assert_eq!(signal_of("unrelated sigsegv"), Some(libc::SIGSEGV));
    assert_eq!(signal_of("unrelated sigbus"), Some(libc::SIGBUS));
}

#[test]
fn stack_overflow_is_still_reported() {
    let output = run_scenario("overflow");
    assert_eq!(output.status.signal(), Some(libc::SIGABRT));
    assert!(stderr_of(&output).contains("overflowed its stack"));
}

#[test]
fn fault_without_handler_kills_process() {
    let signal = signal_of("no handler");
    assert!([Some(libc::SIGBUS), Some(libc::SIGSEGV)].contains(&signal));
}

#[test]
fn panic_in_fault_handler_aborts_process() {
    let output = run_scenario("panic");
    assert_eq!(output.status.signal(), Some(libc::SIGABRT));
    assert!(stderr_of(&output).contains("page fault handler panicked"));
}

#[test]
fn view_limit_is_enforced() {
    let output = run_scenario("many views");
    assert!(output.status.success(), "{}", stderr_of(&output));
}

#[test]
fn mprotect_handles_fragmentation_beyond_vma_limit() {
    let output = run_scenario("many mappings");
    assert!(output.status.success(), "{}", stderr_of(&output));
}

//! What ends a process, or uses up what it has, each in a process of its own: this test program,
//! run again for one test that is ignored otherwise.

use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Output, Stdio};

use super::faults::{Station, stations};
use super::*;

const SCENE: &str = "PLURIX_VIEW_SCENE";

/// Plays `scene` in a process of its own.
fn play(scene: &str) -> Output {
    let program = std::env::current_exe().unwrap();
    let mut command = Command::new(program);
    command.args([
        "--exact",
        "view::tests::deaths::not_a_test_scene",
        "--ignored",
        "--nocapture",
    ]);
    command.env(SCENE, scene).stdout(Stdio::null());
    command.output().unwrap()
}

fn signal_of(scene: &str) -> Option<i32> {
    play(scene).status.signal()
}

fn said(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
#[ignore = "the tests below run it, in a process of its own"]
fn not_a_test_scene() {
    match std::env::var(SCENE).as_deref() {
        Ok("foreign segment") => with_view(|| read_byte(16)),
        Ok("foreign bus") => with_view(read_behind_a_file),
        Ok("overflow") => with_view(|| assert!(recurse(1) > 0)),
        Ok("nobody to ask") => {
            let view = native_views(4096).remove(0);
            view.handle().slice::<u8>(0, 1).unwrap().to_vec();
        }
        Ok("panic") => panic_in_the_callback(),
        Ok("many views") => many_views(),
        Ok("many mappings") => many_mappings(),
        other => panic!("no scene {other:?}"),
    }
}

/// Runs `f` once faults are caught, and shown to be.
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
    // SAFETY: there is nothing; this is to end the process.
    unsafe { std::ptr::with_exposed_provenance::<u8>(address).read_volatile() };
}

fn read_behind_a_file() {
    let file = tempfile::tempfile().unwrap();
    file.set_len(4096).unwrap();
    let mapped = crate::MappedFile::new(file.try_clone().unwrap(), 4096).unwrap();
    file.set_len(0).unwrap();
    let mut byte = [0];
    mapped.read(0, &mut byte);
    std::hint::black_box(byte);
}

#[expect(unconditional_recursion, reason = "it is to overflow the stack")]
fn recurse(depth: u64) -> u64 {
    let here = std::hint::black_box([depth; 100]);
    recurse(here[3] + 1) + here[5]
}

struct Panics;

impl Faults for Panics {
    fn fault(&self, _page: PageNumber, _wants: Access) {
        panic!("on purpose");
    }
}

fn panic_in_the_callback() {
    let mut view = native_views(4096).remove(0);
    view.on_fault(Arc::new(Panics)).unwrap();
    let touch = || view.handle().slice::<u8>(0, 1).unwrap()[0];
    with_fault_stack(touch).unwrap();
}

fn many_views() {
    let new = || View::reserve(4096, None).unwrap();
    let served: Vec<_> = (0..64).map(|_| Station::new(new(), 1)).collect();
    let refused = new().on_fault(Arc::new(Panics));
    assert!(matches!(refused, Err(Error::TooManyViews { max: 64 })));
    drop(served);
    assert!(new().on_fault(Arc::new(Panics)).is_ok());
}

/// Asks nobody: what is not open stays shut.
struct Silent;

impl Faults for Silent {
    fn fault(&self, page: PageNumber, _wants: Access) {
        panic!("{page} is open");
    }
}

/// Every other page of 600 MiB is open, which would take more mappings than there may be.
fn many_mappings() {
    const PAGES: u32 = 150 << 10;
    let mut view =
        View::reserve(bytes_in_pages(PAGES.into()), Some(Mechanism::Protection)).unwrap();
    view.on_fault(Arc::new(Silent)).unwrap();
    for page in (0..PAGES).step_by(2).map(PageNumber) {
        let access = if page.0 % 4 == 0 {
            Access::Read
        } else {
            Access::Write
        };
        view.set_access(page.into(), access).unwrap();
        assert_eq!(view.access(page), access);
    }
    let handle = view.handle();
    let works = || {
        for page in (0..u64::from(PAGES)).step_by(2) {
            let mut bytes = handle.slice_mut::<u8>(page * 4096, 1).unwrap();
            match page % 4 {
                0 => assert_eq!(bytes[0], 0),
                _ => bytes[0] = 1,
            }
        }
    };
    with_fault_stack(works).unwrap();
    // There are some left for others.
    let others: Result<Vec<_>, _> = (0..100).map(|_| View::reserve(4096, None)).collect();
    assert_eq!(others.unwrap().len(), 100);
}

#[test]
fn faults_of_others_end_the_process_as_before() {
    assert_eq!(signal_of("foreign segment"), Some(libc::SIGSEGV));
    assert_eq!(signal_of("foreign bus"), Some(libc::SIGBUS));
}

#[test]
fn an_overflow_of_the_stack_says_so_as_before() {
    let output = play("overflow");
    assert_eq!(output.status.signal(), Some(libc::SIGABRT));
    assert!(said(&output).contains("overflowed its stack"));
}

#[test]
fn a_fault_that_nobody_answers_ends_the_process() {
    let signal = signal_of("nobody to ask");
    assert!([Some(libc::SIGBUS), Some(libc::SIGSEGV)].contains(&signal));
}

#[test]
fn a_panic_while_a_fault_is_answered_ends_the_process() {
    let output = play("panic");
    assert_eq!(output.status.signal(), Some(libc::SIGABRT));
    assert!(said(&output).contains("the handler of a page fault panicked"));
}

#[test]
fn more_views_than_are_served_are_refused() {
    let output = play("many views");
    assert!(output.status.success(), "{}", said(&output));
}

#[test]
fn more_pages_are_scattered_than_the_kernel_keeps_mappings_of() {
    let output = play("many mappings");
    assert!(output.status.success(), "{}", said(&output));
}

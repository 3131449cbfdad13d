//! End-to-end tests of page fault handling.

use std::sync::{Barrier, Weak, mpsc};
use std::thread;

use rustix::io::Errno;

use super::*;

/// A minimal protocol. On a fault, it fills each page `n` of the surrounding block with the byte
/// `n` and grants the required access.
pub(super) struct Station {
    view: Mutex<View>,
    faults: Mutex<Vec<(u32, Access)>>,
    block_pages: u32,
}

/// Fault handler that holds only a weak reference to its station.
struct StationHandler(Weak<Station>);

impl FaultHandler for StationHandler {
    fn fault(&self, page: PageNumber, required: Access) {
        let Some(station) = self.0.upgrade() else {
            return;
        };
        let mut view = station.view();
        if view.access(page) >= required {
            return;
        }
        station.faults.lock().unwrap().push((page.0, required));
        let first = PageNumber(page.0 / station.block_pages * station.block_pages);
        let range = PageRange::new(first, station.block_pages);
        let bytes = |page: PageNumber| [page.0 as u8; PAGE_BYTES];
        if range.pages().all(|page| view.access(page) == Access::None) {
            let bytes: Vec<u8> = range.pages().flat_map(bytes).collect();
            view.fill_and_map(range, &bytes, required).unwrap();
        } else {
            let is_inaccessible = |page: &PageNumber| view.access(*page) == Access::None;
            let inaccessible: Vec<PageNumber> = range.pages().filter(is_inaccessible).collect();
            for page in inaccessible {
                view.fill(page, Some(&bytes(page)));
            }
            view.set_access(range, required).unwrap();
        }
        // Clobber `errno`. The application must not observe this.
        let _ = rustix::io::read(std::fs::File::open("/").unwrap(), &mut [0]);
    }
}

impl Station {
    pub(super) fn new(mut view: View, block_pages: u32) -> Arc<Self> {
        Arc::new_cyclic(|weak| {
            view.set_fault_handler(Arc::new(StationHandler(weak.clone())))
                .unwrap();
            Self {
                view: Mutex::new(view),
                faults: Mutex::default(),
                block_pages,
            }
        })
    }

    pub(super) fn view(&self) -> MutexGuard<'_, View> {
        self.view.lock().unwrap()
    }

    /// Write-protects `page`, so that the next store faults.
    fn protect(&self, page: u32) {
        let mut view = self.view();
        if view.access(PageNumber(page)) == Access::Write {
            set_page(&mut view, page, Access::Read);
        }
    }

    pub(super) fn handle(&self) -> ViewHandle {
        self.view().handle()
    }

    fn take_faults(&self) -> Vec<(u32, Access)> {
        std::mem::take(&mut self.faults.lock().unwrap())
    }
}

pub(super) fn stations(block_pages: u32) -> Vec<Arc<Station>> {
    let views = native_views(BYTES).into_iter();
    views.map(|view| Station::new(view, block_pages)).collect()
}

/// Runs `program` with fault handling enabled, once for each hardware mechanism.
fn for_each_mechanism(block_pages: u32, program: impl Fn(&Station, &ViewHandle)) {
    for station in stations(block_pages) {
        let handle = station.handle();
        with_fault_stack(|| program(&station, &handle)).unwrap();
    }
}

/// Returns whether every byte of `page` equals `value` in the application mapping.
fn is_full_of(handle: &ViewHandle, page: u64, value: u8) -> bool {
    let slice = handle.slice::<u8>(page * 4096, 4096).unwrap();
    slice.iter().all(|&byte| byte == value)
}

fn write(handle: &ViewHandle, offset: u64, value: u8) {
    handle.slice_mut::<u8>(offset, 1).unwrap()[0] = value;
}

#[test]
fn absent_page_faults_once() {
    for_each_mechanism(1, |station, handle| {
        assert!(is_full_of(handle, 5, 5) && is_full_of(handle, 5, 5));
        assert_eq!(station.take_faults(), [(5, Access::Read)]);
        assert_eq!(station.view().access(PageNumber(5)), Access::Read);
    });
}

#[test]
fn store_requests_write_access_for_any_page() {
    for_each_mechanism(1, |station, handle| {
        assert!(is_full_of(handle, 5, 5));
        write(handle, 5 * 4096 + 1, 9);
        write(handle, 5 * 4096 + 2, 9);
        write(handle, 7 * 4096, 9);
        let expected = [(5, Access::Read), (5, Access::Write), (7, Access::Write)];
        assert_eq!(station.take_faults(), expected);
        assert_eq!(page_of(&station.view(), 5)[..4], [5, 9, 9, 5]);
    });
}

#[test]
fn multi_page_block_faults_once() {
    for_each_mechanism(16, |station, handle| {
        assert!((16..32).all(|page| is_full_of(handle, page, page as u8)));
        assert_eq!(station.take_faults(), [(16, Access::Read)]);
        for page in (16..32).rev() {
            write(handle, page * 4096, 1);
        }
        assert_eq!(station.take_faults(), [(31, Access::Write)]);
    });
}

#[test]
fn invalidated_page_faults_again() {
    for_each_mechanism(1, |station, handle| {
        for _ in 0..3 {
            assert!(is_full_of(handle, 3, 3));
            write(handle, 3 * 4096, 9);
            set_page(&mut station.view(), 3, Access::Read);
            write(handle, 3 * 4096, 8);
            set_page(&mut station.view(), 3, Access::None);
            let write = (3, Access::Write);
            assert_eq!(station.take_faults(), [(3, Access::Read), write, write]);
        }
    });
}

#[test]
fn page_unmapped_by_kernel_is_remapped_without_handler() {
    for_each_mechanism(1, |station, handle| {
        for access in [Access::Read, Access::Write] {
            assert!(is_full_of(handle, 3, 3));
            set_page(&mut station.view(), 3, access);
            station.take_faults();
            let inner = Arc::clone(&station.view().inner);
            if inner.mechanism == Mechanism::Userfault {
                let backend = inner.memory.access_control();
                let unmapped = backend.set_access(byte_range(3..4), access, Access::None);
                unmapped.unwrap();
            }
            assert!(is_full_of(handle, 3, 3));
            assert_eq!(station.take_faults(), []);
            write(handle, 3 * 4096, 3);
            let expected_faults = usize::from(access == Access::Read);
            assert_eq!(station.take_faults().len(), expected_faults);
        }
    });
}

#[test]
fn errno_is_preserved_across_fault() {
    for_each_mechanism(1, |station, handle| {
        let slice = handle.slice::<u8>(4096, 1).unwrap();
        // SAFETY: `__errno_location` has no preconditions.
        let errno = unsafe { libc::__errno_location() };
        // SAFETY: the pointer refers to this thread's `errno`.
        unsafe { errno.write(77) };
        let byte = slice[0];
        // SAFETY: as above.
        assert_eq!((byte, unsafe { errno.read() }), (1, 77));
        assert_eq!(station.take_faults().len(), 1);
    });
}

#[test]
fn system_call_on_protected_page_fails_with_efault() {
    for_each_mechanism(1, |_, handle| {
        let (reader, writer) = rustix::pipe::pipe().unwrap();
        rustix::io::write(&writer, b"12").unwrap();
        let mut slice = handle.slice_mut::<u8>(4096, 2).unwrap();
        assert_eq!(rustix::io::read(&reader, &mut *slice), Err(Errno::FAULT));
        slice.fill(0);
        assert_eq!(rustix::io::read(&reader, &mut *slice), Ok(2));
        assert_eq!(slice[..], *b"12");
    });
}

#[test]
fn threads_fault_concurrently_in_several_views() {
    const THREADS: u64 = 4;
    let stations: Vec<_> = (0..3).flat_map(|_| stations(4)).collect();
    thread::scope(|scope| {
        for thread in 0..THREADS {
            let stations = &stations;
            let work = move || {
                for station in stations {
                    let handle = station.handle();
                    for round in 0..200_u64 {
                        let page = (round * 7 + thread) % PAGES;
                        write(&handle, page * 4096 + thread, thread as u8 + 100);
                        station.protect(((page + 7) % PAGES) as u32);
                        let byte = handle.slice::<u8>(page * 4096 + 64, 1).unwrap()[0];
                        assert_eq!(byte, page as u8);
                    }
                }
            };
            scope.spawn(move || with_fault_stack(work).unwrap());
        }
    });
    for station in stations {
        let view = station.view();
        for page in 0..PAGES {
            let bytes = page_of(&view, page as u32);
            let touched = (0..THREADS).filter(|&thread| bytes[thread as usize] != page as u8);
            touched.for_each(|thread| assert_eq!(bytes[thread as usize], thread as u8 + 100));
        }
    }
}

/// Fault handler that meets the test at a barrier twice: to signal that it was entered, and to wait
/// until the test releases it.
struct BlockingHandler(Barrier);

impl FaultHandler for BlockingHandler {
    fn fault(&self, _page: PageNumber, _required: Access) {
        self.0.wait();
        self.0.wait();
    }
}

#[test]
fn blocked_thread_resumes_when_view_is_abandoned() {
    for mut view in native_views(BYTES) {
        let handler = Arc::new(BlockingHandler(Barrier::new(2)));
        view.set_fault_handler(handler.clone()).unwrap();
        let handle = view.handle();
        let program = thread::spawn(move || {
            with_fault_stack(|| {
                write(&handle, 4096, 1);
                write(&handle, 2 * 4096, 1);
                handle.slice::<u8>(3 * 4096, 1).unwrap()[0]
            })
            .unwrap()
        });
        handler.0.wait();
        view.abandon().unwrap();
        handler.0.wait();
        assert_eq!(program.join().unwrap(), 0);
    }
}

#[test]
fn view_can_be_dropped_during_concurrent_faults() {
    const ROUNDS: usize = 200;
    for round in 0..ROUNDS {
        for station in stations(1) {
            let (started, wait) = mpsc::channel();
            let programs = [0, 1].map(|thread| {
                let (handle, started) = (station.handle(), started.clone());
                thread::spawn(move || {
                    let work = || {
                        started.send(()).unwrap();
                        for page in 0..PAGES {
                            write(&handle, page * 4096 + thread, 1);
                        }
                    };
                    with_fault_stack(work).unwrap();
                })
            });
            wait.recv().unwrap();
            (0..round % 50 * 20).for_each(|_| std::hint::spin_loop());
            // A running fault handler may now hold the last reference to the station.
            drop(station);
            programs
                .into_iter()
                .for_each(|program| program.join().unwrap());
        }
    }
}

#[test]
fn pages_of_an_abandoned_view_fault_again_after_recycling() {
    for old in stations(1) {
        let load = |station: &Station| {
            let handle = station.handle();
            with_fault_stack(|| handle.slice::<u8>(5 * 4096, 1).unwrap()[0]).unwrap()
        };
        assert_eq!(load(&old), 5);
        old.view().abandon().unwrap();
        store(&old.view(), 5 * 4096, &[9]);
        let station = Station::new(old.view().recycle(&[]).unwrap(), 1);
        assert_eq!(load(&station), 5);
        assert_eq!(station.take_faults(), [(5, Access::Read)]);
    }
}

//! A companion that serves the requests of a test program, and keeps its checkpoint in memory.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, PipeWriter, Read as _, Write as _};
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use libtest_mimic::Failed;
use plurix_checkpointer::*;
use plurix_undo as undo;
use rustix::process::{Resource, Rlimit, setrlimit};
use serde::{Deserialize, Serialize};

/// Time after which a test that hangs fails.
const DEADLINE: Duration = Duration::from_secs(120);
/// The file that passes the checkpoint and the undo log to the next companion.
const SAVED: &str = "checkpoint";
/// While this file exists, a running program gets only the pages that it waits for.
const HOLD: &str = "work/hold";
/// The environment variable that selects the tree of `random_tree.c`.
const SEED: &str = "PLURIX_TEST_SEED";

pub(crate) fn run(generation: u32) -> Result<(), Failed> {
    let isolation = match generation {
        0 => Isolation::Host,
        _ => Isolation::Private,
    };
    let namespaces = enter_namespaces(std::os::unix::process::parent_id() as i32, isolation)?;
    thread::spawn(|| {
        thread::sleep(DEADLINE);
        exit(1, "the test has timed out")
    });
    let (image, pages, entries): (Option<Image>, Pages, _) = match generation {
        0 => Default::default(),
        _ => postcard::from_bytes(&fs::read(SAVED)?)?,
    };
    let ((input, mut replies), (mut woken, wake)) = (io::pipe()?, io::pipe()?);
    let launch = launch(input.into())?;
    let log = Arc::new(MemoryLog(Mutex::new(entries)));
    let host = &mut MemoryHost {
        request: None,
        wake: wake.try_clone()?,
    };
    fs::create_dir_all("work")?;
    let root = Root::open("work".as_ref(), [fs::metadata("work")?.ino(); 2])?;
    let root = root.with_history(History {
        job: 0,
        log_end: log.entries().len() as u64,
    });
    let pages = Mutex::new(pages);
    let checkpoint = image.as_ref().map(|it| (it, &pages as _));
    let files = roll_back_files(root, log.clone(), &Policy::default(), checkpoint, &[])?;
    let mut pages = pages.into_inner()?;
    let (mut process, loader) = match image {
        None => (ProcessTree::start(namespaces, &launch, files)?, None),
        Some(image) => {
            replies.write_all(b".")?;
            let index = pages.needed.clone();
            let code = IdenticalCode::default;
            image.restore(namespaces, &launch, files, &index, &mut pages, code)?
        }
    };
    if let Some(mut loader) = loader {
        thread::spawn(move || match loader.run(&mut pages, &|_, _| {}) {
            Ok(()) => (&wake).write_all(b"."),
            Err(error) => exit(1, &error.to_string()),
        });
    }

    let (mut pages, mut tracker, mut last_refusal) = (Pages::default(), None, String::new());
    loop {
        if let Some(end) = process.run(host, woken.as_fd())? {
            assert_eq!((end, generation), (Exit::Code(0), crate::RESTORES));
            return Ok(());
        }
        woken.read_exact(&mut [0])?;
        let Some(request) = host.request.take() else {
            continue;
        };
        let result = pages.capture(&mut process, host, &mut tracker);
        process.resume()?;
        match (request.split_once(' ').unwrap_or_default(), result) {
            (("restore", count), Ok(image)) => {
                let count = count.parse();
                assert_eq!(count, Ok(generation), "the program has started over");
                let saved = postcard::to_vec(&(Some(image), pages, &*log.entries()))?;
                return Ok(fs::write(SAVED, saved)?);
            }
            (("checkpoint", _), Ok(_)) => replies.write_all(b".")?,
            (("refuse", name), Err(Error::Unsupported(it))) if it.contains(name) => {
                replies.write_all(b".")?
            }
            // Pages may still be loading, or a joined thread may not have been reaped yet.
            (_, Err(Error::Unsupported(reason))) => {
                if reason != last_refusal {
                    eprintln!("retrying '{request}': the program {reason}");
                }
                last_refusal = reason;
                host.submit(request);
            }
            (_, result) => return Err(format!("{request}: {:?}", result.map(drop)).into()),
        }
    }
}

fn exit(code: i32, message: &str) -> ! {
    eprintln!("{message}");
    std::process::exit(code)
}

fn launch(input: OwnedFd) -> io::Result<Launch> {
    // `limits.c` exhausts this limit.
    let (current, maximum) = (Some(256), Some(256));
    setrlimit(Resource::Nofile, Rlimit { current, maximum })?;
    let seed = std::env::var(SEED).unwrap_or("1".into());
    Ok(Launch {
        executable: File::open("program")?,
        path: fs::canonicalize("program")?,
        name: "program".into(),
        arguments: vec!["program".into()],
        environment: vec!["HAS_COMPANION=1".into(), format!("{SEED}={seed}").into()],
        limits: limits()?,
        umask: 0o22,
        streams: [input, io::pipe()?.1.into(), io::pipe()?.1.into()],
        descriptors: Vec::new(),
        orphans: Orphans::Await,
        cpu_level: None,
        is_distributed: false,
        resources: Default::default(),
        room: u64::MAX,
        is_profiling: false,
    })
}

/// The pages of a checkpoint, by address.
#[derive(Default, Serialize, Deserialize)]
struct Pages {
    needed: PageIndex,
    contents: BTreeMap<u64, Bytes>,
    requested: Vec<u64>,
    /// The pages of large requests that wait until [`HOLD`] is deleted.
    prefetched: Vec<u64>,
    is_released: bool,
}

impl Pages {
    /// Pauses the program, and stores only the pages that `tracker` reports as changed.
    fn capture(
        &mut self,
        process: &mut ProcessTree,
        host: &mut MemoryHost,
        tracker: &mut Option<Tracker>,
    ) -> Result<Image> {
        process.pause(host)?;
        let (image, _) = Image::capture(process, tracker)?;
        let tracker = tracker.as_mut().expect("a capture creates the tracker");
        let (needed, dirty) = tracker.scan()?;
        let snapshot = tracker.snapshot(process, &dirty, 0);
        let rest = dirty.difference(snapshot.pages());
        self.store(&rest, |it| drop(tracker.read(&rest, it).expect("readable")));
        process.resume()?;
        self.store(snapshot.pages(), |it| snapshot.read(snapshot.pages(), it));
        snapshot.release(process, 0..u64::MAX)?;
        snapshot.discard(process);
        tracker.mark_clean(&dirty);
        self.needed = needed;
        Ok(image)
    }

    fn store(&mut self, pages: &RangeSet, read: impl FnOnce(&mut [u8])) {
        let mut bytes = vec![0; pages.len() as usize];
        read(&mut bytes);
        let addresses = pages.iter().flat_map(|it| it.step_by(PAGE_BYTES as usize));
        let contents = bytes.chunks(PAGE_BYTES as usize);
        let contents = contents.map(Bytes::copy_from_slice);
        self.contents.extend(addresses.zip(contents));
    }
}

impl PageSource for Pages {
    fn request(&mut self, pages: &RangeSet) -> Result<()> {
        let is_large = pages.len() > 1 << 20;
        let queue = if is_large {
            &mut self.prefetched
        } else {
            &mut self.requested
        };
        queue.extend(pages.iter().flat_map(|it| it.step_by(PAGE_BYTES as usize)));
        Ok(())
    }

    fn receive(&mut self, wake: &[BorrowedFd<'_>]) -> Result<Vec<(Range<u64>, Bytes)>> {
        // Only the loader of a running program has reasons to wake up.
        let is_running = !wake.is_empty();
        self.is_released |= is_running && !Path::new(HOLD).exists();
        if self.is_released || !is_running {
            self.requested.append(&mut self.prefetched);
        } else if self.requested.is_empty() {
            thread::sleep(Duration::from_millis(1));
        }
        let page = |it| (it..it + PAGE_BYTES, self.contents[&it].clone());
        Ok(self.requested.drain(..).map(page).collect())
    }
}

struct MemoryHost {
    request: Option<String>,
    wake: PipeWriter,
}

impl MemoryHost {
    fn submit(&mut self, request: String) {
        self.request = Some(request);
        self.wake.write_all(b".").expect("the pipe is open");
    }
}

impl Host for MemoryHost {
    fn warn(&mut self, text: String) {
        eprintln!("warning: {text}");
    }

    fn is_congested(&mut self) -> bool {
        false
    }
    fn write_output(&mut self, stream: usize, bytes: &[u8], _: Writers) -> Result<()> {
        let text = String::from_utf8_lossy(bytes);
        match stream {
            0 => self.submit(text.into()),
            _ => eprint!("{text}"),
        }
        Ok(())
    }
    fn library(&mut self, _: &Path) -> Result<Library> {
        Ok(Library::OnHost)
    }
    fn start_wait(&mut self) {}
    fn end_wait(&mut self) {}
}

/// An undo log whose positions are the indexes of its entries.
#[derive(Debug)]
struct MemoryLog(Mutex<Vec<Vec<u8>>>);

impl MemoryLog {
    fn entries(&self) -> MutexGuard<'_, Vec<Vec<u8>>> {
        self.0.lock().expect("no thread has panicked")
    }
}

impl undo::Host for MemoryLog {
    fn append(&self, entry: &[u8], _: undo::Durability) -> undo::Result<u64> {
        let mut entries = self.entries();
        entries.push(entry.to_vec());
        Ok(entries.len() as u64)
    }

    fn entry_before(&self, end: u64) -> undo::Result<Option<(u64, Vec<u8>)>> {
        let entries = self.entries();
        let position = end.min(entries.len() as u64).checked_sub(1);
        Ok(position.map(|it| (it, entries[it as usize].clone())))
    }

    fn is_resumable(&self) -> bool {
        false
    }

    fn check_lease(&self) -> undo::Result<()> {
        Ok(())
    }

    fn request_space(&self) {}

    fn set_directory(&self, _: &Path) -> undo::Result<()> {
        Ok(())
    }

    fn warn(&self, text: String) {
        eprintln!("warning: {text}");
    }
}

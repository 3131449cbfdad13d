//! Object store backed by a directory.
//!
//! A system call on an unreachable network file system can block forever and cannot be canceled.
//! Each call therefore runs on a thread that the caller abandons when the timeout expires.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use plurix_sys::private;

use super::{ObjectStore, timed_out};

/// Suffix of a file that is still being written.
const TEMP_SUFFIX: &str = ".new";
/// Number of bytes per read or synced write. The timeout applies to each chunk separately.
const CHUNK_BYTES: u64 = 8 << 20;
/// Maximum number of abandoned threads that are still blocked.
const MAX_BLOCKED_THREADS: usize = 8;

/// Stores objects as files under a root directory, which is created on the first write.
pub(super) struct DirectoryStore {
    root: PathBuf,
    timeout: Duration,
    /// Counts the running I/O threads, each of which holds a clone of this `Arc`.
    threads: Arc<()>,
}

impl DirectoryStore {
    pub(super) fn new(path: &Path, timeout: Duration) -> Self {
        Self {
            root: path.to_owned(),
            timeout,
            threads: Arc::default(),
        }
    }

    fn with_timeout<T: Send + 'static>(
        &self,
        operation: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        if Arc::strong_count(&self.threads) > MAX_BLOCKED_THREADS {
            return Err(timed_out(self.timeout));
        }
        let (sender, result) = mpsc::channel();
        let running = Arc::clone(&self.threads);
        let thread = thread::Builder::new().name("plurix-backup-io".to_owned());
        thread.spawn(move || {
            let result = operation();
            drop(running);
            let _ = sender.send(result);
        })?;
        let result = result.recv_timeout(self.timeout);
        result.unwrap_or_else(|_| Err(timed_out(self.timeout)))
    }
}

fn read_chunk(from: impl Read, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut chunk = Vec::new();
    from.take(bytes_max).read_to_end(&mut chunk)?;
    Ok(chunk)
}

impl ObjectStore for DirectoryStore {
    fn put(&self, name: &str, bytes: &mut dyn Read, length: u64) -> io::Result<()> {
        let path = self.root.join(name);
        let folder = path.parent().expect("names include a folder").to_owned();
        let temp_path = self.root.join(format!("{name}{TEMP_SUFFIX}"));
        let (root, parent, created) = (self.root.clone(), folder.clone(), temp_path.clone());
        let mut file = self.with_timeout(move || {
            private::secure_dir(&root)?;
            private::create_dir(&parent)?;
            private::create(&created)
        })?;
        let mut remaining = length;
        while remaining > 0 {
            let chunk = read_chunk(&mut *bytes, remaining.min(CHUNK_BYTES))?;
            if chunk.is_empty() {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            remaining -= chunk.len() as u64;
            file = self.with_timeout(move || {
                file.write_all(&chunk)?;
                file.sync_all().map(|()| file)
            })?;
        }
        self.with_timeout(move || {
            drop(file);
            fs::rename(temp_path, path)?;
            File::open(folder)?.sync_all()
        })
    }

    fn get(&self, name: &str, into: &mut dyn Write) -> io::Result<()> {
        let path = self.root.join(name);
        let mut file = self.with_timeout(move || private::open(&path))?;
        loop {
            let chunk;
            (chunk, file) =
                self.with_timeout(move || Ok((read_chunk(&file, CHUNK_BYTES)?, file)))?;
            if chunk.is_empty() {
                return Ok(());
            }
            into.write_all(&chunk)?;
        }
    }

    fn list(&self, folder: &str) -> io::Result<BTreeMap<String, u64>> {
        let (path, folder) = (self.root.join(folder), folder.to_owned());
        self.with_timeout(move || {
            let mut objects = BTreeMap::new();
            let entries = match fs::read_dir(path) {
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(objects),
                entries => entries?,
            };
            for entry in entries {
                let entry = entry?;
                let bytes = match fs::metadata(entry.path()) {
                    Err(error) if error.kind() == ErrorKind::NotFound => continue,
                    metadata => metadata?.len(),
                };
                let name = entry.file_name();
                let name = name.to_str().filter(|name| !name.ends_with(TEMP_SUFFIX));
                objects.extend(name.map(|name| (format!("{folder}/{name}"), bytes)));
            }
            Ok(objects)
        })
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let path = self.root.join(name);
        self.with_timeout(move || match fs::remove_file(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed,
        })
    }
}

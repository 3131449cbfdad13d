//! Fetches the files of a bundle from the heap, as in-memory files that the program runs from.
//!
//! A *bundle* has a job's executable, script, dynamic loader and libraries from the submitting
//! host. Its *manifest* has the byte range of each. A library is *unloaded* until the program's
//! dynamic loader has asked for it.
//!
//! The *heap* is the cluster's shared memory, and a `Station` is this process's connection to it.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::Write as _;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use plurix::{Ptr, Station};
use plurix_checkpointer::{Error, Library, Result, path_of};
use rustix::fs::{MemfdFlags, memfd_create};

use super::{FORMAT, LOADER_CACHE, Manifest, StoredLibrary};
use crate::{CompanionError, host_error};

/// The name of the in-memory copy of the dynamic loader.
const LOADER_NAME: &str = "ld.so";

/// A bundle in the heap, from which files are fetched when they are needed.
#[derive(Debug)]
pub(crate) struct Bundle {
    pub(crate) manifest: Manifest,
    files: Ptr<[u8]>,
    /// The indexes of the libraries that the program has yet to load.
    unloaded: BTreeSet<usize>,
    /// The copy of the dynamic loader, which the copy of the executable refers to.
    loader: Option<File>,
    /// The name of the copy of the executable.
    executable_name: OsString,
}

impl Bundle {
    /// Opens a `bundle`, which is a job's executable and libraries in one block of the heap. Reads
    /// only the manifest, which locates the files; those are fetched when they are needed.
    pub(crate) fn open(station: &mut Station, bundle: Ptr<[u8]>) -> Result<Self> {
        let mut read = |range| {
            let pointer = bundle.range(range).ok_or_else(truncated)?;
            let bytes = station.transaction(|tx| Ok(tx.get(pointer)?.to_vec()));
            bytes.map_err(host_error)
        };

        // The layout is: length of the manifest, manifest, files.
        const HEADER_BYTES: usize = size_of::<u64>();
        let mut header = [0; HEADER_BYTES];
        header.copy_from_slice(&read(0..HEADER_BYTES)?);
        let manifest_end = HEADER_BYTES.saturating_add(u64::from_le_bytes(header) as usize);
        let manifest: Manifest = FORMAT.decode(&read(HEADER_BYTES..manifest_end)?)?;
        let files = bundle.range(manifest_end..bundle.len());

        // Initially, the program has yet to load every library. `/etc/ld.so.cache` is stored among
        // them, but does not count, because the program need not read it.
        let is_library = |index: &usize| manifest.libraries[*index].path != LOADER_CACHE;
        Ok(Self {
            unloaded: (0..manifest.libraries.len()).filter(is_library).collect(),
            manifest,
            files: files.ok_or_else(truncated)?,
            loader: None,
            executable_name: OsString::new(),
        })
    }

    /// Records that the program is past its startup, because it is being restored.
    pub(crate) fn skip_startup(&mut self) {
        self.unloaded.clear();
        if let Some(script) = &mut self.manifest.script {
            script.contents = None;
        }
    }

    /// Returns an in-memory copy of the job's script if `path` names it, so that the interpreter
    /// runs the version that was submitted. Only the first such call returns the copy. After
    /// `None`, the program opens the host's file.
    pub(crate) fn take_script(
        &mut self,
        station: &mut Station,
        path: &Path,
    ) -> Result<Option<File>> {
        if let Some(script) = &mut self.manifest.script
            // The last word of the interpreter's command line is the path of the script.
            && script.command.last().is_some_and(|name| name == path)
            && let Some(contents) = script.contents.take()
        {
            return self.fetch(station, path, contents).map(Some);
        }
        Ok(None)
    }

    /// Copies the file at `range` of the bundle to an in-memory file, which is called like `name`.
    fn fetch(&self, station: &mut Station, name: &Path, range: Range<usize>) -> Result<File> {
        let bytes = self.files.range(range).ok_or_else(truncated)?;
        memory_file(station, name.file_name().unwrap_or_default(), bytes)
    }

    /// Creates an empty in-memory file for the job's executable, which is named after `path`.
    pub(crate) fn create_executable(&mut self, path: &Path) -> Result<File> {
        self.executable_name = path.file_name().unwrap_or_default().to_owned();
        empty_memory_file(&self.executable_name)
    }

    /// Copies the job's executable from the heap to the empty file `executable`.
    ///
    /// Also copies the dynamic loader of the submitting host, and patches the executable to use
    /// that copy, so that the loader matches the bundled libraries.
    pub(crate) fn fetch_executable(
        &mut self,
        station: &mut Station,
        executable: &File,
    ) -> Result<()> {
        let bytes = self.files.range(self.manifest.executable.clone());
        copy_from_heap(station, bytes.ok_or_else(truncated)?, executable)?;
        if let Some(loader) = self.manifest.loader.clone() {
            let loader_copy = self.fetch(station, Path::new(LOADER_NAME), loader.contents)?;
            patch_loader_path(executable, loader.path_range, &loader_copy)?;
            // The patched path is valid only while the copy's descriptor stays open.
            self.loader = Some(loader_copy);
        }
        Ok(())
    }

    /// Returns the bundled library, dynamic loader or executable whose in-memory copy is called
    /// `name`, so that the profiler can read its symbols. Returns `None` if there is no such file,
    /// or if the heap cannot be read.
    pub(crate) fn read_file(&self, station: &mut Station, name: &OsStr) -> Option<Vec<u8>> {
        let manifest = &self.manifest;
        let has_name =
            |library: &&StoredLibrary| Path::new(&library.path).file_name() == Some(name);
        let range = match manifest.libraries.iter().find(has_name) {
            Some(library) => &library.contents,
            None if name == LOADER_NAME => &manifest.loader.as_ref()?.contents,
            None if name == self.executable_name => &manifest.executable,
            None => return None,
        };
        let mut contents = Vec::new();
        for chunk in station.read_chunks(self.files.range(range.clone())?) {
            contents.extend_from_slice(&chunk.ok()?);
        }
        Some(contents)
    }

    /// Decides what the program's dynamic loader sees when it accesses `path`. If the bundle has
    /// that file, fetches it, and counts it as loaded from now on.
    pub(crate) fn serve_loader(&mut self, station: &mut Station, path: &Path) -> Result<Library> {
        let Some(index) = self.library_to_serve(path) else {
            return Ok(self.steer_search(path));
        };
        self.unloaded.remove(&index);
        let range = self.manifest.libraries[index].contents.clone();
        let file = self.fetch(station, path, range)?;
        Ok(Library::Stored(file.into()))
    }

    /// Returns the index of the bundled file that the loader gets for `path`, if there is one.
    fn library_to_serve(&self, path: &Path) -> Option<usize> {
        // Once all bundled libraries are loaded, the loader's cache is read only for `dlopen`. That
        // loads this host's libraries, and therefore needs this host's cache.
        if path == Path::new(LOADER_CACHE) && self.unloaded.is_empty() {
            return None;
        }
        let libraries = &self.manifest.libraries;
        libraries.iter().position(|library| library.path == path)
    }

    /// Decides what the loader sees at a `path` that the bundle does not serve, so that its search
    /// leads to the paths at which it has found the unloaded libraries on the submitting host.
    fn steer_search(&self, path: &Path) -> Library {
        let libraries = &self.manifest.libraries;
        let path_at = |index: &usize| Path::new(&libraries[*index].path);
        let unloaded_paths = || self.unloaded.iter().map(path_at);
        if unloaded_paths().any(|library| library.file_name() == path.file_name()) {
            // A bundled library has this name in another directory. Hide the host's file, so that
            // the search continues to that directory.
            Library::Absent
        } else if unloaded_paths().any(|library| library.parent() == Some(path)) {
            // The loader would skip a directory that this host lacks, so pretend that it exists.
            Library::Directory
        } else {
            Library::OnHost
        }
    }
}

/// Overwrites the path of the dynamic loader, which `executable` has at `path_range`, with the
/// `/proc` path of `loader`. If that does not fit, the original remains, and must exist here.
fn patch_loader_path(executable: &File, path_range: Range<usize>, loader: &File) -> Result<()> {
    let mut new_path = path_of(loader).into_os_string().into_encoded_bytes();
    if new_path.len() > path_range.len() {
        return Ok(());
    }
    new_path.resize(path_range.len(), 0);
    let written = executable.write_all_at(&new_path, path_range.start as u64);
    written.map_err(host_error)
}

fn truncated() -> Error {
    host_error(CompanionError::TruncatedBundle)
}

/// Copies `bytes` from the heap to a new in-memory file that can be executed. `name` is only the
/// label that `/proc` shows for the file.
pub(crate) fn memory_file(station: &mut Station, name: &OsStr, bytes: Ptr<[u8]>) -> Result<File> {
    let file = empty_memory_file(name)?;
    copy_from_heap(station, bytes, &file)?;
    Ok(file)
}

fn empty_memory_file(name: &OsStr) -> Result<File> {
    // `memfd_create` rejects names of more than 249 bytes, so stay well below that.
    let name = &name.as_bytes()[..name.len().min(200)];
    // `vm.memfd_noexec=1` requires the flag `EXEC`, which kernels before 6.3 reject.
    let create = |flags| memfd_create(name, MemfdFlags::CLOEXEC | flags);
    let created = create(MemfdFlags::EXEC).or_else(|_| create(MemfdFlags::empty()));
    Ok(created.map_err(host_error)?.into())
}

fn copy_from_heap(station: &mut Station, bytes: Ptr<[u8]>, mut file: &File) -> Result<()> {
    for chunk in station.read_chunks(bytes) {
        file.write_all(&chunk.map_err(host_error)?)
            .map_err(host_error)?;
    }
    Ok(())
}

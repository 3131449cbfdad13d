//! Fetches the files of a bundle from the heap, as in-memory files that the program runs from.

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

use super::{DynamicLoader, FORMAT, LOADER_CACHE, Manifest, StoredLibrary};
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
    /// Reads the manifest of `bundle`.
    pub(crate) fn open(station: &mut Station, bundle: Ptr<[u8]>) -> Result<Self> {
        let mut read = |range| {
            let bytes = bundle.range(range).ok_or_else(truncated)?;
            let bytes = station.transaction(|tx| Ok(tx.get(bytes)?.to_vec()));
            bytes.map_err(host_error)
        };
        const HEADER_BYTES: usize = size_of::<u64>();
        let mut header = [0; HEADER_BYTES];
        header.copy_from_slice(&read(0..HEADER_BYTES)?);
        let manifest_end = HEADER_BYTES.saturating_add(u64::from_le_bytes(header) as usize);
        let manifest: Manifest = FORMAT.decode(&read(HEADER_BYTES..manifest_end)?)?;

        let files = bundle.range(manifest_end..bundle.len());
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

    /// Returns the job's script the first time that an interpreter opens it as `path`.
    pub(crate) fn script(&mut self, station: &mut Station, path: &Path) -> Result<Option<File>> {
        if let Some(script) = &mut self.manifest.script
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

    /// Returns a copy of the executable that uses a copy of the dynamic loader.
    pub(crate) fn executable(&mut self, station: &mut Station, path: &Path) -> Result<File> {
        self.executable_name = path.file_name().unwrap_or_default().to_owned();
        let executable = self.fetch(station, path, self.manifest.executable.clone())?;
        if let Some(DynamicLoader { contents, name }) = self.manifest.loader.clone() {
            let loader = self.fetch(station, Path::new(LOADER_NAME), contents)?;
            // Overwrite the loader's path in the executable. If the new path does not fit, the
            // original loader must exist on this host.
            let mut new_name = path_of(&loader).into_os_string().into_encoded_bytes();
            if new_name.len() <= name.len() {
                new_name.resize(name.len(), 0);
                let written = executable.write_all_at(&new_name, name.start as u64);
                written.map_err(host_error)?;
            }
            self.loader = Some(loader);
        }
        Ok(executable)
    }

    /// Returns the contents of the in-memory file `name`, from which the program has mapped code.
    pub(crate) fn contents(&self, station: &mut Station, name: &OsStr) -> Option<Vec<u8>> {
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

    /// Answers the dynamic loader's access to `path`, so that it finds each library where it did on
    /// the submitting host.
    pub(crate) fn library(&mut self, station: &mut Station, path: &Path) -> Result<Library> {
        let libraries = &self.manifest.libraries;
        // After the startup, `dlopen` needs the cache of this host.
        let is_host_cache = path == Path::new(LOADER_CACHE) && self.unloaded.is_empty();
        if !is_host_cache && let Some(index) = libraries.iter().position(|it| it.path == path) {
            self.unloaded.remove(&index);
            let file = self.fetch(station, path, libraries[index].contents.clone())?;
            return Ok(Library::Stored(file.into()));
        }

        let path_at = |index: &usize| Path::new(&libraries[*index].path);
        let unloaded = || self.unloaded.iter().map(path_at);
        if unloaded().any(|library| library.file_name() == path.file_name()) {
            // The loader must search on until it reaches the stored library of this name.
            Ok(Library::Absent)
        } else if unloaded().any(|library| library.parent() == Some(path)) {
            Ok(Library::Directory)
        } else {
            Ok(Library::OnHost)
        }
    }
}

fn truncated() -> Error {
    host_error(CompanionError::TruncatedBundle)
}

/// Copies `bytes` from the heap to an in-memory file.
pub(crate) fn memory_file(station: &mut Station, name: &OsStr, bytes: Ptr<[u8]>) -> Result<File> {
    // The kernel limits the length of the name.
    let name = &name.as_bytes()[..name.len().min(200)];
    // `vm.memfd_noexec=1` requires the flag `EXEC`, which kernels before 6.3 reject.
    let create = |flags| memfd_create(name, MemfdFlags::CLOEXEC | flags);
    let file = create(MemfdFlags::EXEC).or_else(|_| create(MemfdFlags::empty()));
    let mut file = File::from(file.map_err(host_error)?);
    for chunk in station.read_chunks(bytes) {
        file.write_all(&chunk.map_err(host_error)?)
            .map_err(host_error)?;
    }
    Ok(file)
}

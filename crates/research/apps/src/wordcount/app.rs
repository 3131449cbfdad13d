//! Runs the word count on the heap. The text is loaded into the heap in chunks, and one task per
//! chunk merges its counts into shared maps.
//!
//! ```text
//!  root "wordcount" ─► CountRecord ─┬─► chunks: the text and merge progress of each chunk
//!                                   └─► maps: one for each of 16 hash partitions of the words
//! ```
//!
//! A task counts its chunk in local memory and then merges one partition per transaction. Each
//! transaction also records the merge in the chunk, so a retried task counts again but merges only
//! the remaining partitions. Counts are therefore merged exactly once, without one large
//! transaction. Tasks start at different partitions, which makes conflicts rare.

use std::fs::File;
use std::io::{self, BufReader, Write};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use plurix::collections::{HeapMap, HeapStr, Key};
use plurix::task::{Done, Task, TaskContext};
use plurix::{Ptr, Result, Station, Transaction, plain};
use zerocopy::IntoBytes;

use super::reader::ChunkReader;
use super::{Counts, tally};
use crate::app::{App, AppError, Progress, Report};
use crate::atomic_file::{check_writable, write_file};
use crate::run_record::{self, Fingerprint};

/// The name of the heap root that records a run.
const ROOT: &str = "wordcount";
const READ_BYTES: usize = 1 << 18;
const PARTITIONS: usize = 16;

/// The word counts of one partition.
type Map = HeapMap<HeapStr, u64>;

/// Options of the `wordcount` application.
#[derive(Debug, Clone, PartialEq, Eq, clap::Args)]
#[command(
    after_help = "Words are separated by whitespace and never span two files. The output matches that of:
  cat FILE... | LC_ALL=C tr -s '[:space:]' '\\n' | sed '/^$/d' | LC_ALL=C sort | uniq -c

Examples:
  plurix demo wordcount --stations 3 README.md
  plurix demo wordcount --stations 4 --kill 1@500ms --out counts.txt corpus/*.txt"
)]
pub struct Options {
    /// Input text files
    #[arg(required = true, value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// Output file for the counts [default: standard output]
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
    /// Minimum size of a chunk; each chunk is counted by one task
    #[arg(long, value_name = "BYTES", default_value_t = 1 << 20,
          value_parser = clap::value_parser!(u64).range(256..=4 << 20))]
    pub chunk_bytes: u64,
}

impl Options {
    /// Returns the default options for `files`, with the counts written to standard output.
    #[must_use]
    pub fn new(files: Vec<PathBuf>) -> Self {
        Self {
            files,
            out: None,
            chunk_bytes: 1 << 20,
        }
    }
}

/// The `wordcount` application.
#[derive(Debug)]
pub struct Wordcount {
    options: Options,
    /// Total size of the input files.
    text_bytes: u64,
    /// Upper bound on the number of chunks.
    max_chunks: u64,
    fingerprint: Fingerprint,
}

/// The heap record of a run.
#[plain]
struct CountRecord {
    fingerprint: Fingerprint,
    maps: [Map; PARTITIONS],
    chunks: Ptr<[Chunk]>,
    /// Number of chunks that have been stored in the heap and whose task has been spawned.
    loaded: u64,
    /// 1 once all chunks are loaded.
    is_loaded: u64,
}

/// The state of one chunk of text, padded to a full cache line.
#[plain]
#[derive(Default)]
#[repr(C, align(64))]
struct Chunk {
    /// The chunk's text. Freed and set to null once it has been counted.
    text: Ptr<[u8]>,
    /// Number of partitions into which the chunk's counts have been merged.
    merged: u64,
    /// Number of words in the chunk.
    words: u64,
    is_counted: u64,
    reserved: [u64; 3],
}

/// Registers the chunk counting task with `station`.
pub fn register(station: &mut Station) {
    station.register::<CountChunk>();
}

/// The task that counts one chunk.
struct CountChunk;

#[plain]
struct ChunkArgs {
    record: Ptr<CountRecord>,
    chunk: Ptr<Chunk>,
    index: u64,
}

impl Task for CountChunk {
    const NAME: &'static str = "wordcount.chunk";
    type Argument = ChunkArgs;
    type Output = ();

    fn run(mut work: TaskContext<'_, Self>, args: ChunkArgs) -> Result<Done<Self>> {
        let (maps, text_ptr, text) = work.transaction(|tx| {
            let text_ptr = tx.get(args.chunk)?.text;
            let maps = tx.get(args.record)?.maps;
            Ok((maps, text_ptr, tx.get(text_ptr)?.to_vec()))
        })?;
        let counts = tally(&text);
        let words: u64 = counts.values().sum();
        let mut partitions = [const { Vec::new() }; PARTITIONS];
        for (word, count) in counts {
            let key = key(word);
            partitions[partition(&key)].push((key, count));
        }
        for step in 0..PARTITIONS as u64 {
            let partition = (args.index + step) as usize % PARTITIONS;
            work.transaction(|tx| {
                if tx.get(args.chunk)?.merged == step {
                    for (key, count) in &partitions[partition] {
                        *maps[partition].get_or_insert_with(tx, key, || 0)? += count;
                    }
                    tx.get_mut(args.chunk)?.merged += 1;
                }
                Ok(())
            })?;
        }
        work.complete(|tx| {
            tx.free(text_ptr)?;
            let chunk = tx.get_mut(args.chunk)?;
            (chunk.text, chunk.words, chunk.is_counted) = (Ptr::null(), words, 1);
            Ok(())
        })
    }
}

/// Encodes a word as a map key, which must be UTF-8, by interpreting its bytes as Latin-1.
fn key(word: &[u8]) -> String {
    word.iter().copied().map(char::from).collect()
}

/// Decodes a word that was encoded by [`key`].
fn word(key: &str) -> Vec<u8> {
    key.chars().map(|character| character as u8).collect()
}

/// Returns the partition of `key`. Uses hash bits that the maps do not use for indexing, so that
/// the keys of one partition are still spread evenly over its map.
fn partition(key: &str) -> usize {
    (HeapStr::hash_of(key) >> 8) as usize % PARTITIONS
}

impl Wordcount {
    /// Checks the input and output files and creates the application.
    pub fn new(options: Options) -> Result<Self, AppError> {
        let (mut text_bytes, mut max_chunks) = (0, 0);
        let mut stamps = vec![options.chunk_bytes];
        for path in &options.files {
            let metadata = File::open(path).and_then(|file| file.metadata());
            let metadata = metadata.map_err(AppError::file(path))?;
            if metadata.is_dir() {
                return Err(AppError::file(path)(io::ErrorKind::IsADirectory.into()));
            }
            text_bytes += metadata.len();
            max_chunks += metadata.len().div_ceil(options.chunk_bytes.max(1));
            let mtime = [metadata.mtime() as u64, metadata.mtime_nsec() as u64];
            stamps.extend([metadata.len(), mtime[0], mtime[1]]);
        }
        if let Some(path) = &options.out {
            check_writable(path)?;
        }
        // Fingerprint sizes and modification times, because an extra pass for a checksum would take
        // longer than counting.
        let fingerprint = run_record::fingerprint([stamps.as_bytes()]);
        Ok(Self {
            options,
            text_bytes,
            max_chunks,
            fingerprint,
        })
    }

    /// Stores the chunks that are not yet loaded in the heap and spawns their tasks.
    fn load(
        &self,
        station: &mut Station,
        record: Ptr<CountRecord>,
        loaded: u64,
    ) -> Result<(), AppError> {
        let mut index = 0;
        for path in &self.options.files {
            let file = File::open(path).map_err(AppError::file(path))?;
            let source = BufReader::with_capacity(READ_BYTES, file);
            let mut reader = ChunkReader::new(source, self.options.chunk_bytes as usize);
            while let Some(text) = reader.next().map_err(AppError::file(path))? {
                if index == self.max_chunks {
                    let path = path.display();
                    return Err(AppError::Input(format!("{path} grew while being read")));
                }
                if index >= loaded {
                    station.transaction(|tx| add_chunk(tx, record, index, &text))?;
                }
                index += 1;
            }
        }
        Ok(station.transaction(|tx| tx.get_mut(record).map(|record| record.is_loaded = 1))?)
    }

    fn write(&self, counts: &Counts<'_>) -> Result<(), AppError> {
        if let Some(path) = &self.options.out {
            return write_file(path, |out| super::write(out, counts));
        }
        let mut out = io::BufWriter::new(io::stdout().lock());
        match super::write(&mut out, counts).and_then(|()| out.flush()) {
            // A broken pipe is not an error: the reader, such as `head`, needs no more output.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            written => written.map_err(AppError::file("standard output")),
        }
    }
}

/// Stores chunk `index` in the heap and spawns its task, unless it is already loaded.
fn add_chunk(
    tx: &mut Transaction<'_>,
    ptr: Ptr<CountRecord>,
    index: u64,
    text: &[u8],
) -> Result<()> {
    let record = *tx.get(ptr)?;
    if record.loaded > index {
        return Ok(());
    }
    let chunk = run_record::element(record.chunks, index as usize)?;
    let text = tx.alloc_slice_from(text)?;
    let state = Chunk {
        text,
        ..Chunk::default()
    };
    tx.set(chunk, state)?;
    tx.spawn::<CountChunk>(ChunkArgs {
        record: ptr,
        chunk,
        index,
    })?;
    tx.get_mut(ptr)?.loaded = index + 1;
    Ok(())
}

impl App for Wordcount {
    fn root(&self) -> &'static str {
        ROOT
    }

    fn setup(&mut self, station: &mut Station) -> Result<(), AppError> {
        let stored = |record: &CountRecord| record.fingerprint;
        let (ptr, record) = run_record::open(station, ROOT, self.fingerprint, stored, |tx| {
            let mut maps = [Map::null(); PARTITIONS];
            for map in &mut maps {
                *map = Map::create(tx)?;
            }
            Ok(CountRecord {
                fingerprint: self.fingerprint,
                maps,
                chunks: tx.alloc_slice(self.max_chunks as usize)?,
                loaded: 0,
                is_loaded: 0,
            })
        })?;
        if record.is_loaded == 0 {
            self.load(station, ptr, record.loaded)?;
        }
        Ok(())
    }

    fn progress(&mut self, station: &mut Station) -> Result<Progress, AppError> {
        run_record::check_failures(station)?;
        let (_, chunks) = station.transaction(|tx| loaded_chunks(tx))?;
        let done = chunks.iter().filter(|chunk| chunk.is_counted != 0).count() as u64;
        Ok(Progress::new(done, chunks.len() as u64, "chunks"))
    }

    fn finish(&mut self, station: &mut Station) -> Result<Report, AppError> {
        station.latest()?;
        let (maps, chunks) = station.transaction(|tx| loaded_chunks(tx))?;
        if chunks.iter().any(|chunk| chunk.is_counted == 0) {
            return Err(AppError::Unfinished(ROOT));
        }
        let mut words = Vec::new();
        for map in maps {
            let entries = station.transaction(|tx| {
                let decoded = map.iter(tx)?.map(|entry| {
                    let (key, count) = entry?;
                    Ok((word(key.as_str(tx)?), *count))
                });
                decoded.collect::<Result<Vec<_>>>()
            });
            words.extend(entries?);
        }
        let counts: Counts<'_> = words.iter().map(|(word, n)| (&word[..], *n)).collect();
        self.write(&counts)?;
        let counted: u64 = counts.values().sum();
        let verified = counted == chunks.iter().map(|chunk| chunk.words).sum::<u64>();
        let report = Report {
            verified: Some(verified),
            ..Report::default()
        };
        Ok(report
            .with("bytes", self.text_bytes)
            .with("chunks", chunks.len())
            .with("words", counted)
            .with("distinct_words", counts.len()))
    }
}

/// Returns the maps and the chunks that have been loaded.
fn loaded_chunks(tx: &Transaction<'_>) -> Result<([Map; PARTITIONS], Vec<Chunk>)> {
    let record = run_record::find::<CountRecord>(tx, ROOT)?;
    let chunks = tx.get(record.chunks)?.iter().take(record.loaded as usize);
    Ok((record.maps, chunks.copied().collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_round_trips_all_bytes() {
        let bytes: Vec<u8> = (0..=u8::MAX).collect();
        assert_eq!(word(&key(&bytes)), bytes);
    }
}

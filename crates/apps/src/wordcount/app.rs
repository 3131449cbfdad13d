//! The word count on the heap: the text enters the heap first, its chunks are activities, and their
//! counts go into maps.
//!
//! ```text
//!  root "wordcount" ─► Count ─┬─► chunks: the text of each, and how far it has been merged
//!                             └─► maps: one for each of sixteen partitions of all words
//! ```
//!
//! A chunk is counted in the station's own memory and merged partition by partition. Each of these
//! transactions also notes in the chunk that the partition was merged, so a successor counts again
//! but merges only what is missing: exactly once, in transactions that are small however large the
//! chunk is. Stations begin with different partitions, and so hardly ever meet.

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
use crate::run_record::{self, Fingerprint, RunRecord};

const READ_BYTES: usize = 1 << 18;
const PARTITIONS: usize = 16;

/// The words of a partition, and how often each occurs.
type Map = HeapMap<HeapStr, u64>;

/// Options of the word count.
#[derive(Debug, Clone, PartialEq, Eq, clap::Args)]
#[command(
    after_help = "A word is what white space separates, and no word goes on in the next file. The counts are
those of:
  cat FILE... | LC_ALL=C tr -s '[:space:]' '\\n' | sed '/^$/d' | LC_ALL=C sort | uniq -c

Examples:
  plurix run wordcount --stations 3 README.md
  plurix run wordcount --stations 4 --kill 1@500ms --out counts.txt corpus/*.txt"
)]
pub struct Options {
    /// Texts to count
    #[arg(required = true, value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// Where to put the counts [default: standard output]
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
    /// Least length of a chunk, the unit of work
    #[arg(long, value_name = "BYTES", default_value_t = 1 << 20,
          value_parser = clap::value_parser!(u64).range(256..=4 << 20))]
    pub chunk_bytes: u64,
}

impl Options {
    /// The defaults for `files`, with the counts on standard output.
    #[must_use]
    pub fn new(files: Vec<PathBuf>) -> Self {
        Self {
            files,
            out: None,
            chunk_bytes: 1 << 20,
        }
    }
}

/// The word count as an application.
#[derive(Debug)]
pub struct Wordcount {
    options: Options,
    /// Length of all files.
    text_bytes: u64,
    /// How many chunks they make at most.
    max_chunks: u64,
    fingerprint: Fingerprint,
}

/// What the heap holds of a run.
#[plain]
struct CountRecord {
    fingerprint: Fingerprint,
    maps: [Map; PARTITIONS],
    chunks: Ptr<[Chunk]>,
    /// How many of the chunks are in the heap and have their activity.
    loaded: u64,
    /// 1 once that is all of them.
    is_loaded: u64,
}

impl RunRecord for CountRecord {
    const NAME: &'static str = "wordcount";

    fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }
}

/// A piece of the text, alone in its line.
#[plain]
#[derive(Default)]
#[repr(C, align(64))]
struct Chunk {
    /// Null once it was counted: the text is freed then.
    text: Ptr<[u8]>,
    /// How many partitions its counts were merged into.
    merged: u64,
    /// How many words it has.
    words: u64,
    is_counted: u64,
    reserved: [u64; 3],
}

/// Enables a station to count chunks.
pub fn register(station: &mut Station) {
    station.register::<CountChunk>();
}

/// The activity that counts one chunk.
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
            Ok((
                tx.get(args.record)?.maps,
                text_ptr,
                tx.get(text_ptr)?.to_vec(),
            ))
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

/// A word as a key, which must be UTF-8: each byte becomes the character of its number.
fn key(word: &[u8]) -> String {
    word.iter().copied().map(char::from).collect()
}

/// The word that was made a [`key`].
fn word(key: &str) -> Vec<u8> {
    key.chars().map(|character| character as u8).collect()
}

/// By bits of the hash that a map of this size does not use.
fn partition(key: &str) -> usize {
    (HeapStr::hash_of(key) >> 8) as usize % PARTITIONS
}

impl Wordcount {
    /// Looks at the files.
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
        // To read a large text twice for a checksum would take longer than to count it.
        let fingerprint = run_record::fingerprint([stamps.as_bytes()]);
        Ok(Self {
            options,
            text_bytes,
            max_chunks,
            fingerprint,
        })
    }

    /// Puts the chunks that are not there yet into the heap, with their activities.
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
                    return Err(AppError::Input(format!("{path} grew while it was read")));
                }
                if index >= loaded {
                    station.transaction(|tx| add_chunk(tx, record, index, &text))?;
                }
                index += 1;
            }
        }
        station.transaction(|tx| {
            tx.get_mut(record)?.is_loaded = 1;
            Ok(())
        })?;
        Ok(())
    }

    fn write(&self, counts: &Counts<'_>) -> Result<(), AppError> {
        if let Some(path) = &self.options.out {
            return write_file(path, |out| super::write(out, counts));
        }
        let mut out = io::BufWriter::new(io::stdout().lock());
        match super::write(&mut out, counts).and_then(|()| out.flush()) {
            // Whoever reads may have seen enough.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            written => written.map_err(AppError::file("standard output")),
        }
    }
}

/// Puts chunk `index` into the heap and spawns its activity, unless that was done.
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
    tx.set(
        chunk,
        Chunk {
            text,
            ..Chunk::default()
        },
    )?;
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
        CountRecord::NAME
    }

    fn setup(&mut self, station: &mut Station) -> Result<(), AppError> {
        let (ptr, record) = run_record::open(station, self.fingerprint, |tx| {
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
        Ok(Progress {
            done,
            total: chunks.len() as u64,
            unit: "chunks",
        })
    }

    fn finish(&mut self, station: &mut Station) -> Result<Report, AppError> {
        station.latest()?;
        let (maps, chunks) = station.transaction(|tx| loaded_chunks(tx))?;
        if chunks.iter().any(|chunk| chunk.is_counted == 0) {
            return Err(AppError::Unfinished {
                app: CountRecord::NAME,
            });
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
        let counts: Counts<'_> = words
            .iter()
            .map(|(word, count)| (&word[..], *count))
            .collect();
        self.write(&counts)?;
        let counted: u64 = counts.values().sum();
        let verified = counted == chunks.iter().map(|chunk| chunk.words).sum::<u64>();
        Ok(Report::new(verified)
            .with("bytes", self.text_bytes)
            .with("chunks", chunks.len())
            .with("words", counted)
            .with("distinct words", counts.len()))
    }
}

/// The maps, and the chunks that are in the heap.
fn loaded_chunks(tx: &Transaction<'_>) -> Result<([Map; PARTITIONS], Vec<Chunk>)> {
    let record = run_record::find::<CountRecord>(tx)?;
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

//! `plurix logs`: prints the copy of a job's recent output.

use std::fs::File;
use std::io::{self, Read as _, Seek as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use clap::Args;
use plurix_jobs::unmodified::output_copies;

use crate::control_directory::{Directory, OUTPUT, POLL_PERIOD};
use crate::{Exit, output};

#[derive(Debug, Args)]
#[group(skip)]
pub(crate) struct Options {
    #[command(flatten)]
    job: Directory,
    /// Print new output until the job stops.
    #[arg(long, short)]
    follow: bool,
}

/// Maximum number of bytes that are printed of what an output file already has.
const TAIL_BYTES: u64 = 4 << 20;

/// Prints the job's recent output, and with `--follow` also its new output until it stops.
pub(super) fn run(options: &Options) -> anyhow::Result<Exit> {
    let directory = &options.job;
    let mut position = None;
    let mut output_files = output_copies(&directory.dir).map(|path| (path, None));
    loop {
        let is_last = !directory.record()?.state.is_active() || !options.follow;
        for (path, offset) in &mut output_files {
            if !output::print_bytes(&read_output_file(path, offset)?) {
                return Ok(Exit::Done);
            }
        }
        if !print_log(directory, &mut position)? || is_last {
            return Ok(Exit::Done);
        }
        std::thread::sleep(POLL_PERIOD);
    }
}

/// A position in a log whose files are rotated.
#[derive(Clone, Copy)]
struct LogPosition {
    inode: u64,
    offset: u64,
}

/// Prints the directory's copy of the output from `position` on, and advances that. Returns `false`
/// if standard output is closed.
fn print_log(directory: &Directory, position: &mut Option<LogPosition>) -> io::Result<bool> {
    // The files are opened again each time, because an NFS client would not notice their growth.
    let files = Vec::from_iter(directory.open_log(OUTPUT).into_iter().flatten());
    if position.is_none() && files.len() > 1 {
        output::eprint_line("warning: the directory keeps only the most recent output");
    }
    let inode_of = |file: &File| file.metadata().map_or(0, |it| it.ino());
    let last_inode = position.map(|it| it.inode);
    let last_read = files
        .iter()
        .position(|file| Some(inode_of(file)) == last_inode);
    for file in &files[last_read.unwrap_or(0)..] {
        let inode = inode_of(file);
        let start = match *position {
            Some(position) if position.inode == inode => position.offset,
            _ => 0,
        };
        let bytes = read_from(file, start)?;
        if !output::print_bytes(&bytes) {
            return Ok(false);
        }
        let offset = start + bytes.len() as u64;
        *position = Some(LogPosition { inode, offset });
    }
    Ok(true)
}

/// Returns the new bytes of a file that the job writes itself, and advances `offset`.
fn read_output_file(path: &mut PathBuf, offset: &mut Option<u64>) -> io::Result<Vec<u8>> {
    // A copy with other offsets replaces the link when the job ends.
    if let Ok(target) = path.read_link() {
        *path = target;
    }
    let Ok(file) = File::open(path) else {
        return Ok(Vec::new());
    };
    let start = offset.unwrap_or(file.metadata()?.len().saturating_sub(TAIL_BYTES));
    if offset.is_none() && start > 0 {
        output::eprint_line("warning: printing only the most recent output");
    }
    let bytes = read_from(&file, start)?;
    *offset = Some(start + bytes.len() as u64);
    Ok(bytes)
}

fn read_from(mut file: &File, offset: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.seek(io::SeekFrom::Start(offset))?;
    file.read_to_end(&mut bytes).map(|_| bytes)
}

//! Records a job's inputs, so that `plurix run --dir` resumes the job only for the same command.
//!
//! In addition to the executable, the arguments and standard input, two kinds of input are
//! inferred: regular files that an argument names, and environment variables whose name occurs in
//! the executable. A file that changes while the job runs is assumed to be an output.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use flate2::CrcReader;
use plurix_jobs::Submission;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// Larger files are compared by size and modification time instead of by contents.
const CHECKSUM_BYTES_MAX: u64 = 256 << 20;
/// Variables that describe the login session, the allocation or the machine, and differ between two
/// runs of one job.
const SESSION_VARIABLES: &str = "_ CI COLORTERM COLUMNS CUDA_VISIBLE_DEVICES DISPLAY EDITOR \
    ENVIRONMENT GPU_DEVICE_ORDINAL HOME HOST HOSTNAME JOB_ID JOB_NAME LANG LANGUAGE LINES LOGNAME \
    MAIL NAME NO_COLOR OLDPWD PAGER PATH PROMPT_COMMAND PS1 PWD ROCR_VISIBLE_DEVICES SHELL SHLVL \
    STY TEMP TERM TMP TMPDIR TMUX TZ USER WINDOW";
const SESSION_PREFIXES: &str = "CARGO CLICOLOR DBUS_ FLUX_ HIST HYDRA_ I_MPI_HYDRA_ KRB5 LC_ LD_ \
    LSB_ LSF_ OAR_ OMPI_MCA_plm_ PBS_ PLURIX_ PMI RUST SALLOC_ SBATCH_ SGE_ SLURM SRUN_ SSH_ TERM_ \
    TMUX_ VSCODE_ XDG_";
/// The description of the job's options. Their value starts with the number of workers.
const OPTIONS: &str = "the workers or the model";

/// Programs whose first operand is a script, without their version numbers.
const INTERPRETERS: &str = "sh ash bash dash ksh mksh zsh csh tcsh perl python Rscript";

const VARIABLE: &str = "the environment variable";
const EXECUTABLE: &str = "the executable";
const STDIN: &str = "standard input";

/// Checksums of a job's inputs, each under a description for error messages.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Inputs {
    values: BTreeMap<String, String>,
    /// File checksums, keyed by the path as it appears in the argument, or by [`STDIN`].
    files: BTreeMap<String, String>,
    /// The path of the file on standard input, if that has changed while the job was running.
    #[serde(default)]
    changed_stdin: Option<String>,
    /// The latest command that has reported the result for these inputs.
    #[serde(default)]
    pub(super) reported_to: Option<super::stored_result::Recipient>,
    /// The files of this command that have a checksum.
    #[serde(skip)]
    watched: Vec<WatchedFile>,
}

/// An input file, which is watched for changes while the job runs.
#[derive(Debug, Clone)]
struct WatchedFile {
    /// Its key in [`Inputs::files`].
    name: String,
    path: PathBuf,
    /// Its modification time when the checksum was taken.
    modified: SystemTime,
}

impl WatchedFile {
    /// Returns whether the file has been changed or removed since its checksum was taken.
    fn was_written(&self) -> bool {
        let modified = fs::metadata(&self.path).and_then(|metadata| metadata.modified());
        modified.ok() != Some(self.modified) || has_write_ahead_log(&self.path)
    }
}

impl Inputs {
    /// Collects the inputs. Files are skipped unless the job is resumable, because reading them
    /// takes time. `input_file` is the path and the offset of a file on standard input.
    pub(crate) fn collect(
        submission: &Submission,
        executable: &[u8],
        input_file: Option<&(PathBuf, u64)>,
        start: &super::StartOptions,
    ) -> Self {
        let is_resumable = !start.is_temporary;
        let input = input_file.map_or_else(
            || digest([&submission.input[..]]),
            |(_, offset)| format!("a file from byte {offset}"),
        );
        let executable = if is_resumable { executable } else { &[] };
        let options = format!("{} {:?}", submission.workers, submission.model);
        let arguments = submission.arguments.iter().map(|text| text.as_bytes());
        let mut inputs = Self {
            values: BTreeMap::from([
                (EXECUTABLE.to_owned(), digest([executable])),
                ("the arguments".to_owned(), digest(arguments)),
                (STDIN.to_owned(), input),
                (OPTIONS.to_owned(), options),
            ]),
            files: BTreeMap::new(),
            changed_stdin: None,
            reported_to: None,
            watched: Vec::new(),
        };
        for (name, value) in &submission.environment {
            let text = name.to_string_lossy();
            if !is_session_variable(&text)
                && memchr::memmem::find(executable, name.as_bytes()).is_some()
            {
                let description = format!("{VARIABLE} {text}");
                inputs
                    .values
                    .insert(description, digest([value.as_bytes()]));
            }
        }
        if is_resumable {
            if let Some((path, _)) = input_file {
                inputs.add_file(STDIN.to_owned(), path);
            }
            for path in submission
                .arguments
                .iter()
                .flat_map(|it| possible_paths(it))
            {
                inputs.add_file(path.display().to_string(), path);
            }
        }
        inputs
    }

    /// Records the checksum of `path` under `name`, if it is a readable regular file.
    fn add_file(&mut self, name: String, path: &Path) {
        if let Ok((checksum, modified)) = file_checksum(path) {
            self.files.insert(name.clone(), checksum);
            let path = path.to_owned();
            self.watched.push(WatchedFile {
                name,
                path,
                modified,
            });
        }
    }

    /// Stops comparing the files at and below the `shared` paths, which other processes change.
    pub(crate) fn ignore(&mut self, shared: &[PathBuf]) {
        let shared = Vec::from_iter(shared.iter().flat_map(fs::canonicalize));
        let is_shared = |path: PathBuf| shared.iter().any(|it| path.starts_with(it));
        self.watched.retain(|WatchedFile { name, path, .. }| {
            let is_ignored = name != STDIN && path.canonicalize().is_ok_and(is_shared);
            if is_ignored {
                self.files.remove(name);
            }
            !is_ignored
        });
    }

    /// Replaces the number of workers with that of the `original` run.
    pub(crate) fn adopt_workers(&mut self, original: &Self) {
        let [theirs, ours] = [original, self].map(|it| it.values.get(OPTIONS)?.split_once(' '));
        if let Some(((workers, _), (_, rest))) = theirs.zip(ours) {
            let options = format!("{workers} {rest}");
            self.values.insert(OPTIONS.to_owned(), options);
        }
    }

    /// Accepts the environment of the `original` run instead of this one.
    pub(crate) fn adopt_variables(&mut self, original: &Self) {
        self.values.retain(|name, _| !name.starts_with(VARIABLE));
        for (name, value) in &original.values {
            if name.starts_with(VARIABLE) {
                self.values.insert(name.clone(), value.clone());
            }
        }
    }

    /// Accepts the executable of the `original` run instead of this one. Returns whether they
    /// differ.
    pub(crate) fn adopt_executable(&mut self, original: &Self) -> bool {
        let differs = self.values.get(EXECUTABLE) != original.values.get(EXECUTABLE);
        if differs {
            // The environment variables that count as inputs depend on the executable.
            self.adopt_variables(original);
            let digest = original.values.get(EXECUTABLE).cloned();
            (self.values).insert(EXECUTABLE.to_owned(), digest.unwrap_or_default());
        }
        differs
    }

    /// Accepts the `original` run's version of the script in a command such as `bash job.sh`.
    /// Returns its name if it differs.
    pub(crate) fn adopt_script(&mut self, original: &Self, command: &Submission) -> Option<String> {
        let program = command.path.file_name()?.to_str()?;
        let program = program.trim_end_matches(|it: char| !it.is_alphabetic());
        if !INTERPRETERS.split(' ').any(|it| it == program) {
            return None;
        }
        let mut arguments = command.arguments.iter().map(|it| it.display().to_string());
        let script = arguments.find(|it| !it.starts_with('-'))?;
        let original_checksum = original.files.get(&script)?;
        let checksum = self.files.remove(&script)?;
        (checksum != *original_checksum).then_some(script)
    }

    /// Describes an input that differs from that of the `original` run. If that run has `ended`, a
    /// file that was last modified before the end is ignored, because it may be the run's output.
    pub(crate) fn difference(&self, original: &Self, ended: Option<SystemTime>) -> Option<String> {
        let mut names = self.values.keys().chain(original.values.keys());
        if let Some(name) = names.find(|name| self.values.get(*name) != original.values.get(*name))
        {
            return Some(name.clone());
        }
        let mut files = self.watched.iter();
        let file = files.find(|file| self.has_changed(file, original, ended))?;
        if file.name == STDIN {
            Some(STDIN.to_owned())
        } else {
            Some(format!("the file {}", file.name))
        }
    }

    /// Returns whether `file` differs from its version in the `original` run, and that run cannot
    /// have changed it itself. `ended` is the time at which that run has finished, if it has.
    fn has_changed(&self, file: &WatchedFile, original: &Self, ended: Option<SystemTime>) -> bool {
        let (Some(old), Some(new)) = (original.files.get(&file.name), self.files.get(&file.name))
        else {
            return false;
        };
        let is_after_end = |ended| file.modified > ended;
        let may_be_output = if file.name == STDIN {
            let was_written = original.changed_stdin == Some(file.path.display().to_string());
            was_written && !ended.is_some_and(is_after_end)
        } else {
            ended.is_some_and(|ended| !is_after_end(ended))
        };
        old != new && !may_be_output
    }

    /// Removes from `stored` the files that have changed since `self` was collected, because they
    /// are the job's outputs. Returns whether `stored` has changed.
    pub(crate) fn forget_outputs(&mut self, stored: &mut Self) -> bool {
        let before = (stored.files.len(), stored.changed_stdin.is_some());
        for file in self.watched.extract_if(.., |file| file.was_written()) {
            if file.name == STDIN {
                // The command does not name this file, so its checksum still identifies it.
                let path = file.path.display().to_string();
                stored.changed_stdin.get_or_insert(path);
            } else {
                stored.files.remove(&file.name);
            }
        }
        (stored.files.len(), stored.changed_stdin.is_some()) != before
    }
}

/// Returns whether the environment variable `name` may differ between two runs of one job.
fn is_session_variable(name: &str) -> bool {
    SESSION_VARIABLES.split(' ').any(|known| name == known)
        || SESSION_PREFIXES
            .split(' ')
            .any(|prefix| name.starts_with(prefix))
}

/// Returns the parts of `argument` that can name a file: `FILE`, `--option=FILE` or `-oFILE`.
fn possible_paths(argument: &OsStr) -> impl Iterator<Item = &Path> {
    let bytes = argument.as_bytes();
    let attached = bytes.strip_prefix(b"-").and_then(|option| option.get(1..));
    let parts = bytes.splitn(2, |byte| *byte == b'=').chain(attached);
    parts.map(|part| Path::new(OsStr::from_bytes(part)))
}

/// Returns whether `path` is an SQLite database whose changes are still in another file.
fn has_write_ahead_log(path: &Path) -> bool {
    let mut log = path.as_os_str().to_owned();
    log.push("-wal");
    fs::metadata(log).is_ok_and(|it| it.len() > 0)
}

/// Returns a short hash of a list of byte strings.
fn digest<'a>(chunks: impl IntoIterator<Item = &'a [u8]>) -> String {
    let mut digest = Sha256::new();
    for chunk in chunks {
        digest.update((chunk.len() as u64).to_le_bytes());
        digest.update(chunk);
    }
    format!("{:02x?}", &digest.finalize()[..8])
}

/// The checksum and modification time of a regular file.
fn file_checksum(path: &Path) -> io::Result<(String, SystemTime)> {
    let metadata = fs::metadata(path)?;
    if !metadata.is_file() {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let length = metadata.len();
    let modified = metadata.modified()?;
    if length > CHECKSUM_BYTES_MAX {
        return Ok((format!("{length} {modified:?}"), modified));
    }
    let mut reader = CrcReader::new(File::open(path)?.take(length));
    io::copy(&mut reader, &mut io::sink())?;
    Ok((format!("{length} {}", reader.crc().sum()), modified))
}

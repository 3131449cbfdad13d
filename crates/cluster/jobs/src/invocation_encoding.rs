//! The command line and the environment of a job, and their encoding in the heap.
//!
//! ```text
//!   path │ name │ directory │ number of arguments │ arguments … │ environment variables …
//! ```

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;

use crate::Submission;

/// Number of strings before the arguments.
const HEADER_STRINGS: usize = 4;

/// A job's command line and environment. It is stored in the heap as NUL-terminated strings.
#[derive(Debug, Clone, Default)]
pub(crate) struct Invocation {
    pub(crate) path: OsString,
    /// The path as the user gave it, which becomes `argv[0]`.
    pub(crate) name: OsString,
    pub(crate) directory: OsString,
    pub(crate) arguments: Vec<OsString>,
    /// The environment variables, as `NAME=value`.
    pub(crate) environment: Vec<OsString>,
}

impl Invocation {
    /// Encodes the command line and the environment of `submission` for the heap, as NUL-terminated
    /// strings: the executable's canonical `path`, `argv[0]`, the working directory, the number of
    /// arguments, the arguments, and the variables as `NAME=value`.
    pub(crate) fn encode(submission: &Submission, path: &Path) -> Vec<u8> {
        let count = submission.arguments.len().to_string();
        let mut bytes = Vec::new();
        let mut put = |text: &OsStr| {
            bytes.extend_from_slice(text.as_bytes());
            bytes.push(0);
        };
        put(path.as_os_str());
        put(&submission.name);
        put(submission.directory.as_os_str());
        put(OsStr::new(&count));
        for argument in &submission.arguments {
            put(argument);
        }
        for (name, value) in &submission.environment {
            put(&[name.as_os_str(), value].join(OsStr::new("=")));
        }
        bytes
    }

    /// Decodes a job's command line and environment from the NUL-terminated strings that
    /// [`encode`](Self::encode) has produced. Missing strings are treated as empty.
    pub(crate) fn decode(bytes: &[u8]) -> Self {
        let texts = bytes.split(|byte| *byte == 0);
        let mut texts = texts.map(|text| OsString::from_vec(text.to_vec()));
        let mut next = || texts.next().unwrap_or_default();
        let path = next();
        let name = next();
        let directory = next();
        let count = next().to_str().and_then(|count| count.parse().ok());
        let arguments = texts.by_ref().take(count.unwrap_or(0)).collect();
        Self {
            path,
            name,
            directory,
            arguments,
            // The last terminator yields an empty string, which is not a variable.
            environment: texts.filter(|text| !text.is_empty()).collect(),
        }
    }

    /// Removes the environment from an encoded invocation. A finished job retains only its command.
    pub(crate) fn without_environment(bytes: &[u8]) -> Vec<u8> {
        let count = HEADER_STRINGS + Self::decode(bytes).arguments.len();
        let texts = bytes.split_inclusive(|byte| *byte == 0);
        texts.take(count).flatten().copied().collect()
    }

    /// Returns the executable's file name and its arguments, for display.
    pub(crate) fn command(&self) -> Vec<String> {
        let name = Path::new(&self.path).file_name().unwrap_or(&self.path);
        let words = std::iter::once(name).chain(self.arguments.iter().map(OsString::as_os_str));
        words.map(|word| word.display().to_string()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invocation_round_trips() {
        let submission = Submission {
            path: "/bin/fft".into(),
            name: "fft".into(),
            bundle: None,
            arguments: ["-p4", "", "a b"].map(OsString::from).to_vec(),
            environment: vec![("HOME".into(), "/root".into()), ("EMPTY".into(), "".into())],
            directory: "/tmp".into(),
            input: Vec::new(),
            workers: 1,
            model: None,
            checkpoints: None,
        };
        let invocation = Invocation::decode(&Invocation::encode(&submission, &submission.path));
        assert_eq!(invocation.path, "/bin/fft");
        assert_eq!(invocation.directory, "/tmp");
        assert_eq!(invocation.arguments, submission.arguments);
        assert_eq!(invocation.environment, ["HOME=/root", "EMPTY="]);
        assert_eq!(invocation.command(), ["fft", "-p4", "", "a b"]);
    }
}

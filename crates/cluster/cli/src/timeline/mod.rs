//! Event timelines for `--timeline`, and their output as HTML, SVG or a Chrome trace.
//!
//! ```text
//!  supervisor, members ──events──► Timeline ──┬─► .html  web page with the SVG and the summary
//!                                  (model)    ├─► .svg   chart
//!                                             └─► .json  trace events, for ui.perfetto.dev
//! ```
//!
//! This module does not depend on processes or sockets. The caller assigns events to lanes.

mod chrome;
mod html;
mod layout;
mod model;
mod svg;

use std::fs::Permissions;
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use clap::builder::{PathBufValueParser, TypedValueParser, ValueParser, ValueParserFactory};

use tempfile::{Builder, NamedTempFile};

pub(crate) use model::{Details, Lane, MarkKind, SpanKind, Timeline, Track, details};

/// Permissions of the output file before the umask is applied, as for any new file.
const MODE: u32 = 0o666;

/// Path and format of a timeline's output file.
#[derive(Debug, Clone)]
pub(crate) struct TimelineFile {
    path: PathBuf,
    format: Format,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Format {
    Chrome,
    Html,
    Svg,
}

impl ValueParserFactory for TimelineFile {
    type Parser = ValueParser;

    fn value_parser() -> ValueParser {
        PathBufValueParser::new().try_map(Self::new).into()
    }
}

impl TimelineFile {
    /// Selects the format by the file extension.
    fn new(path: PathBuf) -> Result<Self, String> {
        let text = path.display();
        let format = match path.extension().and_then(|extension| extension.to_str()) {
            Some("json") => Format::Chrome,
            Some("html") => Format::Html,
            Some("svg") => Format::Svg,
            _ => {
                return Err(format!(
                    "invalid timeline file '{text}': expected the extension .html, .svg, or .json \
                     for ui.perfetto.dev"
                ));
            }
        };
        Ok(Self { path, format })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Checks that the file is writable, so that a bad path is reported before the run starts.
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        let created = self.temp_file();
        created.map(drop).map_err(|error| self.write_error(error))
    }

    /// Writes `timeline`, atomically replacing an existing file.
    pub(crate) fn write(&self, timeline: &Timeline) -> anyhow::Result<()> {
        let text = match self.format {
            Format::Chrome => chrome::trace(timeline),
            Format::Html => html::page(timeline),
            Format::Svg => svg::render(timeline, svg::WIDTH),
        };
        self.replace(&text).map_err(|error| self.write_error(error))
    }

    fn replace(&self, text: &str) -> io::Result<()> {
        let mut file = self.temp_file()?;
        file.write_all(text.as_bytes())?;
        crate::output::sync(&file)?;
        file.persist(&self.path)?;
        Ok(())
    }

    /// Creates a temporary file in the output file's directory.
    fn temp_file(&self) -> io::Result<NamedTempFile> {
        if self.path.is_dir() {
            return Err(io::ErrorKind::IsADirectory.into());
        }
        let parent = self.path.parent();
        let parent = parent.filter(|parent| !parent.as_os_str().is_empty());
        Builder::new()
            .permissions(Permissions::from_mode(MODE))
            .tempfile_in(parent.unwrap_or(Path::new(".")))
    }

    fn write_error(&self, error: io::Error) -> anyhow::Error {
        let path = self.path.display();
        anyhow::anyhow!("cannot write the timeline to {path}: {error}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extension_selects_the_format() {
        for (name, format) in [
            ("a.json", Format::Chrome),
            ("b/c.html", Format::Html),
            ("d.e.svg", Format::Svg),
        ] {
            let file = TimelineFile::new(name.into()).unwrap();
            assert_eq!(file.format, format, "{name}");
        }
        for name in ["", "json", "a.png", "a.JSON", "a.html/"] {
            let file = TimelineFile::new(name.into());
            assert!(file.is_err() || name.ends_with('/'), "{name}");
        }
    }

    #[test]
    fn check_detects_unwritable_path() {
        let directory = tempfile::tempdir().unwrap();
        let file = |name: &str| TimelineFile::new(directory.path().join(name)).unwrap();
        file("a.svg").check().unwrap();
        assert!(file("missing/a.svg").check().is_err());
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
    }
}

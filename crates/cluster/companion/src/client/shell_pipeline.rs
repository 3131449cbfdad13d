//! Tells a pipe that the user has set up for this command from one that it has merely inherited.

use std::fs;
use std::path::{Path, PathBuf};

/// Returns whether standard input is part of a shell pipeline, and does not just come from whatever
/// has started this process, such as a remote shell. Returns `false` if `/proc` does not tell.
pub(super) fn is_in_pipeline() -> bool {
    let Ok(stdin) = fs::read_link("/proc/self/fd/0") else {
        return false;
    };
    let Some(creator) = nearest_ancestor_with_other_stdin(&stdin) else {
        return false;
    };
    let Ok(descriptors) = fs::read_dir(creator.join("fd")) else {
        return false;
    };
    let is_pipe = stdin.to_str().is_some_and(|name| name.starts_with("pipe:"));
    if !is_pipe {
        return false;
    }
    // A shell that creates a pipeline keeps neither end of the pipe. A process that still holds an
    // end has therefore created the pipe for its own use.
    let creator_holds_an_end = descriptors
        .flatten()
        .any(|descriptor| links_to(&descriptor.path(), &stdin));
    !creator_holds_an_end
}

/// Returns the `/proc` directory of the nearest ancestor whose standard input is not `stdin`.
fn nearest_ancestor_with_other_stdin(stdin: &Path) -> Option<PathBuf> {
    let mut process = PathBuf::from("/proc/self");
    while links_to(&process.join("fd/0"), stdin) {
        let status = fs::read_to_string(process.join("status")).ok()?;
        let parent = status.lines().find_map(|line| line.strip_prefix("PPid:"))?;
        process = Path::new("/proc").join(parent.trim());
    }
    Some(process)
}

fn links_to(link: &Path, target: &Path) -> bool {
    link.read_link().is_ok_and(|found| found == target)
}

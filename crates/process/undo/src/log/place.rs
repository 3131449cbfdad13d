//! The directory entries of a [change set](super::change_set), and the paths that they form.

use std::ffi::OsString;

use super::change_set::NodeId;
use crate::Location;

/// No path has more components. Renames by other processes can make the known names cyclic.
const DEPTH_MAX: usize = 2048;

/// An entry of a directory in the change set.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Place {
    pub(crate) directory: NodeId,
    pub(crate) name: OsString,
}

impl Place {
    pub(crate) fn new(directory: NodeId, name: OsString) -> Self {
        Self { directory, name }
    }
}

/// Builds the path of `node` by walking up its parents. `place_of` returns an object's parent
/// directory and its name there, so the caller chooses between current and former names.
///
/// Returns `None` if the object or a directory above it has no name, or if the names form a cycle.
pub(crate) fn location_by<'a>(
    mut node: NodeId,
    place_of: impl Fn(NodeId) -> Option<&'a Place>,
) -> Option<Location> {
    let mut names = Vec::new();
    // Paths start at the job's working directory, or at `/`.
    while node != NodeId::WORKING && node != NodeId::ROOT {
        let Place { directory, name } = place_of(node)?;
        let is_cyclic = names.len() >= DEPTH_MAX;
        if is_cyclic {
            return None;
        }
        names.push(name.as_os_str());
        node = *directory;
    }
    if node == NodeId::ROOT {
        names.push("/".as_ref());
    }
    Some(Location::new(names.into_iter().rev().collect()))
}

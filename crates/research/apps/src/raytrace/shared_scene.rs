//! A scene stored in the heap, as one record with pointers to its slices.

use plurix::{Ptr, Result, Station, Transaction, plain};

use super::scene::{Light, Material, Node, SceneHeader, Sphere, Triangle};
use super::view::{SceneParts, SceneView};
use crate::run_record::fill;

/// The header of a scene and heap pointers to its slices.
#[plain]
pub(super) struct SharedScene {
    header: SceneHeader,
    materials: Ptr<[Material]>,
    spheres: Ptr<[Sphere]>,
    triangles: Ptr<[Triangle]>,
    lights: Ptr<[Light]>,
    nodes: Ptr<[Node]>,
}

impl SharedScene {
    /// Allocates space for `parts`. Call [`fill`](Self::fill) to copy them in.
    pub(super) fn allocate(tx: &mut Transaction<'_>, parts: &SceneParts<'_>) -> Result<Self> {
        Ok(Self {
            header: *parts.header,
            materials: tx.alloc_slice(parts.materials.len())?,
            spheres: tx.alloc_slice(parts.spheres.len())?,
            triangles: tx.alloc_slice(parts.triangles.len())?,
            lights: tx.alloc_slice(parts.lights.len())?,
            nodes: tx.alloc_slice(parts.nodes.len())?,
        })
    }

    /// Copies `parts` into the heap.
    pub(super) fn fill(&self, station: &mut Station, parts: &SceneParts<'_>) -> Result<()> {
        fill(station, self.materials, parts.materials)?;
        fill(station, self.spheres, parts.spheres)?;
        fill(station, self.triangles, parts.triangles)?;
        fill(station, self.lights, parts.lights)?;
        fill(station, self.nodes, parts.nodes)
    }

    /// Returns a zero-copy view of the scene. The scene is validated like untrusted input, because
    /// the heap guarantees types but not that indices are in range.
    pub(super) fn view<'t>(&'t self, tx: &'t Transaction<'_>) -> Result<SceneView<'t>> {
        let parts = SceneParts {
            header: &self.header,
            materials: tx.get(self.materials)?,
            spheres: tx.get(self.spheres)?,
            triangles: tx.get(self.triangles)?,
            lights: tx.get(self.lights)?,
            nodes: tx.get(self.nodes)?,
        };
        SceneView::check(parts).map_err(|error| tx.abort(error))
    }
}

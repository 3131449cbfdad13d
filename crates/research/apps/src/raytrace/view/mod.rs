//! Scene validation. After validation, the renderer can trust every index, the camera and the
//! structure of the BVH, whatever the source of the bytes. Other values affect only the colors.

use super::scene::{
    COORDINATE_MAX, Camera, Light, Material, Node, PIXELS_MAX, SIDE_MAX, SceneHeader, Sphere,
    TREE_DEPTH_MAX, Triangle,
};
use super::vector::Vec3;

/// The reason why a scene cannot be rendered.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum SceneError {
    /// The image is empty or too large.
    #[error(
        "invalid resolution {width}x{height}: each side must be 1 to {SIDE_MAX} pixels, with at \
         most {PIXELS_MAX} pixels in total"
    )]
    Resolution {
        /// The requested width in pixels.
        width: u32,
        /// The requested height in pixels.
        height: u32,
    },
    /// A number or index is out of range.
    #[error("{item} {index}: {rule}")]
    Value {
        /// The kind of object.
        item: &'static str,
        /// The object's index among those of its kind.
        index: usize,
        /// The violated constraint.
        rule: &'static str,
    },
    /// A slice's length does not match the header.
    #[error("the header declares {declared} {items}, but the slice contains {count}")]
    Count {
        /// The kind of object.
        items: &'static str,
        /// The count in the header.
        declared: u32,
        /// The length of the slice.
        count: usize,
    },
    /// The bounding volume hierarchy is malformed.
    #[error("invalid BVH node {node}: {rule}; rebuild the scene")]
    Tree {
        /// Index of the invalid node.
        node: usize,
        /// The violated constraint.
        rule: &'static str,
    },
}

/// The borrowed, unvalidated slices of a scene.
#[derive(Debug, Clone, Copy)]
pub struct SceneParts<'a> {
    /// Camera, background and the lengths of the slices.
    pub header: &'a SceneHeader,
    /// Surface materials.
    pub materials: &'a [Material],
    /// Spheres, in BVH leaf order.
    pub spheres: &'a [Sphere],
    /// Triangles, in BVH leaf order.
    pub triangles: &'a [Triangle],
    /// Point lights.
    pub lights: &'a [Light],
    /// The bounding-volume hierarchy, in preorder.
    pub nodes: &'a [Node],
}

/// A scene that can be rendered without further checks.
#[derive(Debug, Clone, Copy)]
pub struct SceneView<'a>(SceneParts<'a>);

impl<'a> SceneView<'a> {
    /// Validates `parts` in time linear in their size.
    pub fn check(parts: SceneParts<'a>) -> Result<Self, SceneError> {
        let header = parts.header;
        for (items, declared, count) in [
            ("materials", header.materials, parts.materials.len()),
            ("spheres", header.spheres, parts.spheres.len()),
            ("triangles", header.triangles, parts.triangles.len()),
            ("lights", header.lights, parts.lights.len()),
            ("nodes", header.nodes, parts.nodes.len()),
        ] {
            if declared as usize != count {
                return Err(SceneError::Count {
                    items,
                    declared,
                    count,
                });
            }
        }
        check_values(&parts)?;
        check_tree(&parts)?;
        Ok(Self(parts))
    }

    /// Returns the scene's slices.
    #[must_use]
    pub fn parts(&self) -> &SceneParts<'a> {
        &self.0
    }

    /// Returns the camera.
    #[must_use]
    pub fn camera(&self) -> &'a Camera {
        &self.0.header.camera
    }
}

/// Validates the camera and the material indices.
pub(super) fn check_values(parts: &SceneParts<'_>) -> Result<(), SceneError> {
    let check_index = |material: u32| {
        let exists = (material as usize) < parts.materials.len();
        require(exists, "the material index is out of range")
    };
    check_camera(&parts.header.camera)?;
    check_each("sphere", parts.spheres, |it| check_index(it.material))?;
    check_each("triangle", parts.triangles, |it| check_index(it.material))
}

fn check_each<T>(
    item: &'static str,
    all: &[T],
    check: impl Fn(&T) -> Check,
) -> Result<(), SceneError> {
    for (index, value) in all.iter().enumerate() {
        check(value).map_err(|rule| SceneError::Value { item, index, rule })?;
    }
    Ok(())
}

pub(super) fn check_camera(camera: &Camera) -> Result<(), SceneError> {
    let Camera { width, height, .. } = *camera;
    let pixels = u64::from(width) * u64::from(height);
    if pixels == 0 || width > SIDE_MAX || height > SIDE_MAX || pixels > PIXELS_MAX {
        return Err(SceneError::Resolution { width, height });
    }
    check_each("camera", &[*camera], |camera| {
        check_point(camera.from)?;
        check_point(camera.at)?;
        let differ = (camera.at - camera.from).normalize().is_some();
        let rule = "the look-at point must differ from the eye position";
        require(differ, rule)?;
        let has_up = camera.up.normalize().is_some();
        require(has_up, "the up vector must not be zero")?;
        let rule = "the angle of view must lie between 0 and 180 degrees";
        let angle = camera.angle_degrees;
        require(angle > 0.0 && angle < 180.0, rule)?;
        let valid = (0.0..=COORDINATE_MAX).contains(&camera.hither);
        require(valid, "the hither distance must be 0 to 1e12")
    })
}

/// The result of checking one object. The error is the violated rule.
type Check = Result<(), &'static str>;

/// Returns `Err(rule)` if `holds` is false. Callers pass the condition for a valid value, which
/// also rejects NaN, because ordered comparisons with NaN are false.
fn require(holds: bool, rule: &'static str) -> Check {
    if holds { Ok(()) } else { Err(rule) }
}

fn check_point(point: Vec3) -> Check {
    let is_valid = point.all(|coordinate| coordinate.abs() <= COORDINATE_MAX);
    require(is_valid, "coordinates must be at most 1e12")
}

/// Checks that the nodes form a tree in preorder whose leaves contain every sphere and triangle
/// exactly once.
///
/// In preorder, the node after a leaf must be the most recently deferred right child. Checking this
/// for every leaf verifies the whole structure.
fn check_tree(parts: &SceneParts<'_>) -> Result<(), SceneError> {
    let mut pending: Vec<(u32, usize)> = Vec::new();
    let mut depth = 0;
    let (mut spheres, mut triangles) = (0usize, 0usize);
    let mut ended = parts.nodes.is_empty();
    for (index, node) in parts.nodes.iter().enumerate() {
        let invalid = |rule| SceneError::Tree { node: index, rule };
        if ended {
            return Err(invalid("the node is after the end of the tree"));
        }
        if !node.is_leaf() {
            if depth == TREE_DEPTH_MAX {
                return Err(invalid("the tree is too deep"));
            }
            depth += 1;
            pending.push((node.right, depth));
            continue;
        }
        if (node.first_sphere as usize, node.first_triangle as usize) != (spheres, triangles) {
            let rule = "the leaf's primitives are not contiguous with those of the previous leaf";
            return Err(invalid(rule));
        }
        spheres += usize::from(node.spheres);
        triangles += usize::from(node.triangles);
        match pending.pop() {
            Some((next, child_depth)) if next as usize == index + 1 => depth = child_depth,
            Some(_) => return Err(invalid("no right child follows this leaf")),
            None => ended = true,
        }
    }
    let last = parts.nodes.len().saturating_sub(1);
    if !ended {
        let rule = "the tree is truncated";
        return Err(SceneError::Tree { node: last, rule });
    }
    if (spheres, triangles) != (parts.spheres.len(), parts.triangles.len()) {
        let rule = "the leaves do not contain every sphere and triangle";
        return Err(SceneError::Tree { node: last, rule });
    }
    Ok(())
}

#[cfg(test)]
mod tests;

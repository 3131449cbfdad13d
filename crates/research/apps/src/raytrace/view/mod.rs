//! Scene validation. After validation, the renderer can trust every index, every number and the
//! structure of the BVH, whatever the source of the bytes.

use super::scene::{
    COEFFICIENT_MAX, COORDINATE_MAX, Camera, ITEMS_MAX, Light, Material, Node, PIXELS_MAX,
    SIDE_MAX, SceneHeader, Sphere, TREE_DEPTH_MAX, Triangle,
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
    /// The scene has too many objects of one kind.
    #[error("too many {items}: the scene has {count}, the maximum is {ITEMS_MAX}")]
    TooMany {
        /// The kind of object.
        items: &'static str,
        /// The number of objects.
        count: usize,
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

/// Validates everything except the BVH and the header's counts, which the builder derives from
/// validated values.
pub(super) fn check_values(parts: &SceneParts<'_>) -> Result<(), SceneError> {
    for (items, count) in [
        ("materials", parts.materials.len()),
        ("spheres", parts.spheres.len()),
        ("triangles", parts.triangles.len()),
        ("lights", parts.lights.len()),
    ] {
        if count > ITEMS_MAX {
            return Err(SceneError::TooMany { items, count });
        }
    }
    let check_index = |material: u32| {
        let exists = (material as usize) < parts.materials.len();
        require(exists, "the material index is out of range")
    };
    check_camera(&parts.header.camera)?;
    check_each("background", &[parts.header.background], check_color)?;
    check_each("material", parts.materials, check_material)?;
    check_each("sphere", parts.spheres, |sphere| {
        check_point(sphere.center)?;
        let is_valid = sphere.radius > 0.0 && sphere.radius <= COORDINATE_MAX;
        require(is_valid, "the radius must be above 0 and at most 1e12")?;
        check_index(sphere.material)
    })?;
    check_each("triangle", parts.triangles, |triangle| {
        triangle.corners.into_iter().try_for_each(check_point)?;
        check_index(triangle.material)
    })?;
    check_each("light", parts.lights, |light| {
        check_point(light.position)?;
        let is_valid = light.intensity.all(is_coefficient);
        require(is_valid, "intensity components must be 0 to 1e6")
    })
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
        require(
            differ,
            "the look-at point must differ from the eye position",
        )?;
        let has_up = camera.up.normalize().is_some();
        require(has_up, "the up vector must not be zero")?;
        let valid = camera.angle_degrees > 0.0 && camera.angle_degrees < 180.0;
        require(
            valid,
            "the angle of view must lie between 0 and 180 degrees",
        )?;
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
    require(is_valid_point(point), "coordinates must be at most 1e12")
}

fn check_color(color: &Vec3) -> Check {
    let is_valid = color.all(is_coefficient);
    require(is_valid, "color components must be 0 to 1e6")
}

fn check_material(material: &Material) -> Check {
    let coefficients = [
        material.ambient,
        material.diffuse,
        material.specular,
        material.shininess,
        material.reflection,
    ];
    check_color(&material.color)?;
    let in_range = coefficients.into_iter().all(is_coefficient);
    require(in_range, "coefficients must be 0 to 1e6")
}

fn is_valid_point(point: Vec3) -> bool {
    point.all(|coordinate| coordinate.abs() <= COORDINATE_MAX)
}

fn is_coefficient(value: f64) -> bool {
    (0.0..=COEFFICIENT_MAX).contains(&value)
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
            return Err(invalid(
                "the leaf's primitives are not contiguous with those of the previous leaf",
            ));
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

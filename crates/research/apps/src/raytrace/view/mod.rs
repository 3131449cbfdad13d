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
    let materials = parts.materials.len();
    check_camera(&parts.header.camera)?;
    check_each("background", &[parts.header.background], |&color| {
        background_rule(color)
    })?;
    check_each("material", parts.materials, material_rule)?;
    check_each("sphere", parts.spheres, |sphere| {
        sphere_rule(sphere, materials)
    })?;
    check_each("triangle", parts.triangles, |triangle| {
        triangle_rule(triangle, materials)
    })?;
    check_each("light", parts.lights, light_rule)
}

fn check_each<T>(
    item: &'static str,
    all: &[T],
    violation: impl Fn(&T) -> Option<&'static str>,
) -> Result<(), SceneError> {
    for (index, value) in all.iter().enumerate() {
        if let Some(rule) = violation(value) {
            return Err(SceneError::Value { item, index, rule });
        }
    }
    Ok(())
}

pub(super) fn check_camera(camera: &Camera) -> Result<(), SceneError> {
    let Camera { width, height, .. } = *camera;
    let pixels = u64::from(width) * u64::from(height);
    if pixels == 0 || width > SIDE_MAX || height > SIDE_MAX || pixels > PIXELS_MAX {
        return Err(SceneError::Resolution { width, height });
    }
    check_each("camera", &[*camera], camera_rule)
}

// Comparisons with NaN are false, so each rule must be written as the condition that has to hold.

fn camera_rule(camera: &Camera) -> Option<&'static str> {
    first_violation([
        (
            is_valid_point(camera.from) && is_valid_point(camera.at),
            "coordinates must be at most 1e12",
        ),
        (
            (camera.at - camera.from).normalize().is_some(),
            "the look-at point must differ from the eye position",
        ),
        (
            camera.up.normalize().is_some(),
            "the up vector must not be zero",
        ),
        (
            camera.angle_degrees > 0.0 && camera.angle_degrees < 180.0,
            "the angle of view must lie between 0 and 180 degrees",
        ),
        (
            camera.hither >= 0.0 && camera.hither <= COORDINATE_MAX,
            "the hither distance must be 0 to 1e12",
        ),
    ])
}

fn background_rule(color: Vec3) -> Option<&'static str> {
    first_violation([(
        color.all(is_coefficient),
        "color components must be 0 to 1e6",
    )])
}

pub(super) fn material_rule(material: &Material) -> Option<&'static str> {
    let coefficients = [
        material.ambient,
        material.diffuse,
        material.specular,
        material.shininess,
        material.reflection,
        material.transmission,
        material.refraction_index,
    ];
    first_violation([
        (
            material.color.all(is_coefficient),
            "color components must be 0 to 1e6",
        ),
        (
            coefficients.into_iter().all(is_coefficient),
            "coefficients must be 0 to 1e6",
        ),
        (
            material.transmission == 0.0 || material.refraction_index >= 1e-6,
            "a transparent material needs an index of refraction above 0",
        ),
    ])
}

fn sphere_rule(sphere: &Sphere, materials: usize) -> Option<&'static str> {
    first_violation([
        (
            is_valid_point(sphere.center),
            "coordinates must be at most 1e12",
        ),
        (
            sphere.radius > 0.0 && sphere.radius <= COORDINATE_MAX,
            "the radius must be above 0 and at most 1e12",
        ),
        (
            (sphere.material as usize) < materials,
            "the material index is out of range",
        ),
    ])
}

fn triangle_rule(triangle: &Triangle, materials: usize) -> Option<&'static str> {
    first_violation([
        (
            triangle.corners.into_iter().all(is_valid_point),
            "coordinates must be at most 1e12",
        ),
        (
            triangle.normals.into_iter().all(is_valid_point),
            "normals must be at most 1e12",
        ),
        (
            (triangle.material as usize) < materials,
            "the material index is out of range",
        ),
    ])
}

fn light_rule(light: &Light) -> Option<&'static str> {
    first_violation([
        (
            is_valid_point(light.position),
            "coordinates must be at most 1e12",
        ),
        (
            light.intensity.all(is_coefficient),
            "intensity components must be 0 to 1e6",
        ),
    ])
}

fn first_violation<const N: usize>(rules: [(bool, &'static str); N]) -> Option<&'static str> {
    rules
        .into_iter()
        .find(|(holds, _)| !holds)
        .map(|(_, rule)| rule)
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
        return Err(SceneError::Tree {
            node: last,
            rule: "the tree is truncated",
        });
    }
    if (spheres, triangles) != (parts.spheres.len(), parts.triangles.len()) {
        let rule = "the leaves do not contain every sphere and triangle";
        return Err(SceneError::Tree { node: last, rule });
    }
    Ok(())
}

#[cfg(test)]
mod tests;

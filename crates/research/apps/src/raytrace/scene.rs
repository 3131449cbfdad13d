//! The plain data types of a scene as stored in the shared heap, with a fixed layout and no padding
//! or pointers. Objects refer to each other by slice index.

use plurix::plain;

use super::vector::{Vec3, vec3};

/// Maximum magnitude of a camera coordinate. Keeps fourth powers finite.
pub const COORDINATE_MAX: f64 = 1e12;
/// Maximum number of spheres or triangles for which the BVH can be built.
pub const ITEMS_MAX: usize = 1 << 26;
/// Maximum width and height of an image, in pixels.
pub const SIDE_MAX: u32 = 1 << 15;
/// Maximum number of pixels in an image.
pub const PIXELS_MAX: u64 = 1 << 28;
/// Maximum number of inner nodes on a path through the BVH. Bounds the traversal stack.
pub const TREE_DEPTH_MAX: usize = 64;

/// The viewpoint and image resolution.
#[plain]
#[derive(Debug, PartialEq)]
pub struct Camera {
    /// The eye position.
    pub from: Vec3,
    /// The point at the center of the image.
    pub at: Vec3,
    /// A direction that points up in the image.
    pub up: Vec3,
    /// Vertical field of view, in degrees.
    pub angle_degrees: f64,
    /// Distance from the eye to the near clipping plane.
    pub hither: f64,
    /// Width of the image in pixels.
    pub width: u32,
    /// Height of the image in pixels.
    pub height: u32,
}

impl Default for Camera {
    fn default() -> Self {
        Self {
            from: vec3(0.0, 0.0, 10.0),
            at: vec3(0.0, 0.0, 0.0),
            up: vec3(0.0, 1.0, 0.0),
            angle_degrees: 45.0,
            hither: 0.0,
            width: 512,
            height: 512,
        }
    }
}

/// The fixed-size part of a scene.
#[plain]
#[derive(Debug, PartialEq)]
pub struct SceneHeader {
    /// The viewpoint and image resolution.
    pub camera: Camera,
    /// The color of rays that hit nothing.
    pub background: Vec3,
    /// Number of materials.
    pub materials: u32,
    /// Number of spheres.
    pub spheres: u32,
    /// Number of triangles.
    pub triangles: u32,
    /// Unused, always 0.
    pub reserved: u32,
    /// Number of lights.
    pub lights: u32,
    /// Number of nodes of the bounding-volume hierarchy.
    pub nodes: u32,
}

/// The shading parameters of a surface.
#[plain]
#[derive(Debug, PartialEq)]
pub struct Material {
    /// Surface color for diffuse and ambient light.
    pub color: Vec3,
    /// Ambient coefficient: the fraction of the color that is visible without any light.
    pub ambient: f64,
    /// Diffuse reflection coefficient.
    pub diffuse: f64,
    /// Strength of specular highlights.
    pub specular: f64,
    /// Phong exponent. Larger values give smaller highlights.
    pub shininess: f64,
    /// Mirror reflection coefficient.
    pub reflection: f64,
}

impl Default for Material {
    /// Returns a matte white material.
    fn default() -> Self {
        Self {
            color: Vec3::splat(1.0),
            ambient: 0.0,
            diffuse: 1.0,
            specular: 0.0,
            shininess: 0.0,
            reflection: 0.0,
        }
    }
}

/// A sphere.
#[plain]
#[derive(Debug, PartialEq)]
pub struct Sphere {
    /// The center.
    pub center: Vec3,
    /// The radius.
    pub radius: f64,
    /// Index of the material.
    pub material: u32,
    /// Pads the struct to 48 bytes.
    pub reserved: [u32; 3],
}

/// A two-sided triangle.
#[plain]
#[derive(Debug, PartialEq)]
pub struct Triangle {
    /// The corners.
    pub corners: [Vec3; 3],
    /// Index of the material.
    pub material: u32,
    /// Pads the struct to 80 bytes.
    pub reserved: u32,
}

/// A point light without distance attenuation.
#[plain]
#[derive(Debug, PartialEq)]
pub struct Light {
    /// The light's position.
    pub position: Vec3,
    /// The light's RGB intensity.
    pub intensity: Vec3,
}

/// A node of the bounding volume hierarchy. Occupies exactly one cache line.
///
/// Nodes are stored in preorder, so the left child of node `i` is `i + 1`. Spheres and triangles
/// are stored in leaf order.
#[plain]
#[derive(Debug, PartialEq)]
pub struct Node {
    /// Minimum corner of the bounding box.
    pub min: Vec3,
    /// Maximum corner of the bounding box.
    pub max: Vec3,
    /// Index of the right child, or 0 for a leaf.
    pub right: u32,
    /// Leaf: index of its first sphere.
    pub first_sphere: u32,
    /// Leaf: index of its first triangle.
    pub first_triangle: u32,
    /// Leaf: number of its spheres.
    pub spheres: u16,
    /// Leaf: number of its triangles.
    pub triangles: u16,
}

impl Node {
    /// Whether the node holds primitives rather than children.
    #[must_use]
    pub fn is_leaf(&self) -> bool {
        self.right == 0
    }
}

const _: () = assert!(
    size_of::<SceneHeader>() == 144
        && size_of::<Material>() == 64
        && size_of::<Sphere>() == 48
        && size_of::<Triangle>() == 80
        && size_of::<Light>() == 48
        && size_of::<Node>() == 64
);

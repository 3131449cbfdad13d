//! The scene builder and the owned scene that it produces.

use super::bvh;
use super::scene::{Camera, Light, Material, Node, SceneHeader, Sphere, Triangle};
use super::vector::Vec3;
use super::view::{SceneError, SceneParts, SceneView, check_camera, check_values};

/// Builds a scene incrementally. Each shape uses the most recently added material.
#[derive(Debug, Clone, Default)]
pub(super) struct SceneBuilder {
    pub camera: Camera,
    /// The color of rays that hit nothing.
    pub background: Vec3,
    materials: Vec<Material>,
    spheres: Vec<Sphere>,
    triangles: Vec<Triangle>,
    lights: Vec<Light>,
}

impl SceneBuilder {
    /// Creates an empty scene.
    pub(super) fn new(camera: Camera, background: Vec3) -> Self {
        Self {
            camera,
            background,
            ..Self::default()
        }
    }

    /// Adds a material, which applies to the shapes added after it.
    pub(super) fn material(&mut self, material: Material) {
        self.materials.push(material);
    }

    pub(super) fn sphere(&mut self, center: Vec3, radius: f64) {
        let material = self.current_material();
        self.spheres.push(Sphere {
            center,
            radius,
            material,
            reserved: [0; 3],
        });
    }

    pub(super) fn triangle(&mut self, corners: [Vec3; 3]) {
        let material = self.current_material();
        self.triangles.push(Triangle {
            corners,
            material,
            reserved: 0,
        });
    }

    /// Adds a point light.
    pub(super) fn light(&mut self, position: Vec3, intensity: Vec3) {
        self.lights.push(Light {
            position,
            intensity,
        });
    }

    /// Validates the scene and builds its bounding volume hierarchy.
    pub(super) fn build(self) -> Result<Scene, SceneError> {
        let mut scene = Scene {
            header: SceneHeader {
                camera: self.camera,
                background: self.background,
                materials: self.materials.len() as u32,
                spheres: self.spheres.len() as u32,
                triangles: self.triangles.len() as u32,
                lights: self.lights.len() as u32,
                nodes: 0,
                reserved: 0,
            },
            materials: self.materials,
            spheres: self.spheres,
            triangles: self.triangles,
            lights: self.lights,
            nodes: Vec::new(),
        };
        check_values(&scene.parts())?;
        scene.nodes = bvh::build(&mut scene.spheres, &mut scene.triangles);
        // The cast cannot overflow, because the tree has fewer than two nodes per shape.
        scene.header.nodes = scene.nodes.len() as u32;
        Ok(scene)
    }

    /// Returns the material index for the next shape, adding the default material if there is none.
    fn current_material(&mut self) -> u32 {
        if self.materials.is_empty() {
            self.materials.push(Material::default());
        }
        u32::try_from(self.materials.len() - 1).unwrap_or(u32::MAX)
    }
}

/// A scene that owns its data. The public constructors validate it.
#[derive(Debug, Clone)]
pub struct Scene {
    pub(super) header: SceneHeader,
    pub(super) materials: Vec<Material>,
    pub(super) spheres: Vec<Sphere>,
    pub(super) triangles: Vec<Triangle>,
    pub(super) lights: Vec<Light>,
    pub(super) nodes: Vec<Node>,
}

impl Scene {
    /// Returns the scene's slices, for example to copy them into shared memory.
    #[must_use]
    pub fn parts(&self) -> SceneParts<'_> {
        SceneParts {
            header: &self.header,
            materials: &self.materials,
            spheres: &self.spheres,
            triangles: &self.triangles,
            lights: &self.lights,
            nodes: &self.nodes,
        }
    }

    /// Returns a renderable view of the scene.
    ///
    /// # Panics
    /// Never, because the scene was validated when it was built.
    #[must_use]
    pub fn view(&self) -> SceneView<'_> {
        SceneView::check(self.parts()).expect("the scene was validated when it was built")
    }

    /// Returns the camera.
    #[must_use]
    pub fn camera(&self) -> &Camera {
        &self.header.camera
    }

    /// Validates and sets the size of the image, in pixels.
    pub fn set_resolution(&mut self, width: u32, height: u32) -> Result<(), SceneError> {
        let mut camera = self.header.camera;
        (camera.width, camera.height) = (width, height);
        check_camera(&camera)?;
        self.header.camera = camera;
        Ok(())
    }
}

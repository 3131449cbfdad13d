//! Shading: computes the colors of rays and pixels.

use plurix::plain;

use super::camera::Lens;
use super::intersect::{Hit, Ray, Surface, is_occluded, nearest};
use super::scene::{Light, Material};
use super::tile::{Pixel, Tile};
use super::vector::Vec3;
use super::view::SceneView;
use crate::app::InvalidOption;

/// The largest [`RenderOptions::depth`].
const DEPTH_MAX: u32 = 16;
/// The largest [`RenderOptions::samples`].
const SAMPLES_MAX: u32 = 32;
/// Rays that contribute less than this to their pixel are not traced. Equals half of one 8-bit
/// color step.
const WEIGHT_MIN: f64 = 0.5 / 255.0;

/// Quality settings for rendering.
#[plain]
#[derive(Debug, PartialEq, Eq)]
pub struct RenderOptions {
    /// Antialiasing samples per pixel along each axis, 1 to 32.
    pub samples: u32,
    /// Maximum number of reflections per ray, 0 to 16.
    pub depth: u32,
}

impl Default for RenderOptions {
    fn default() -> Self {
        Self {
            samples: 1,
            depth: 6,
        }
    }
}

impl RenderOptions {
    /// Checks that the options are within their limits.
    pub fn validate(&self) -> Result<(), InvalidOption> {
        InvalidOption::check_range("--samples", self.samples, 1..=SAMPLES_MAX)?;
        InvalidOption::check_range("the ray depth", self.depth, 0..=DEPTH_MAX)
    }
}

/// Renders the part of `tile` that lies within the image, in row-major order. Each pixel depends
/// only on the scene, its position and the options.
pub fn render_tile(
    view: &SceneView<'_>,
    tile: Tile,
    options: RenderOptions,
) -> Result<Vec<Pixel>, InvalidOption> {
    options.validate()?;
    let tile = tile.clip(view.camera().width, view.camera().height);
    let tracer = Tracer {
        view,
        extent: extent(view),
        depth: options.depth,
    };
    let lens = Lens::new(view.camera());
    let mut pixels = Vec::with_capacity(tile.pixels());
    for y in tile.y..tile.y + tile.height {
        for x in tile.x..tile.x + tile.width {
            pixels.push(tracer.pixel(&lens, x, y, options.samples));
        }
    }
    Ok(pixels)
}

/// Returns the largest absolute coordinate of the camera or any primitive, which determines the
/// rounding error of hit points.
fn extent(view: &SceneView<'_>) -> f64 {
    let root = view.parts().nodes.first();
    let bounds = root.map_or(0.0, |n| n.min.max_abs().max(n.max.max_abs()));
    bounds.max(view.camera().from.max_abs())
}

struct Tracer<'a> {
    view: &'a SceneView<'a>,
    extent: f64,
    depth: u32,
}

/// A hit point with the data needed for shading.
struct SurfacePoint<'a> {
    position: Vec3,
    material: &'a Material,
    /// The surface normal, oriented toward the viewer.
    normal: Vec3,
    /// Distance from the surface at which secondary rays start, to avoid self-intersection.
    ray_offset: f64,
}

impl Tracer<'_> {
    fn pixel(&self, lens: &Lens, x: u32, y: u32, samples: u32) -> Pixel {
        let mut sum = Vec3::default();
        for row in 0..samples {
            for column in 0..samples {
                let coordinate = |pixel, sample| {
                    f64::from(pixel) + (f64::from(sample) + 0.5) / f64::from(samples)
                };
                let ray = lens.ray(coordinate(x, column), coordinate(y, row));
                sum += self.trace(&ray, 1.0, self.depth);
            }
        }
        let mean = sum * (1.0 / f64::from(samples * samples));
        // The cast saturates and maps NaN to 0.
        mean.to_array()
            .map(|component| (component * 255.0 + 0.5) as u8)
    }

    /// Returns the color seen along `ray`. `weight` is the ray's contribution to its pixel.
    fn trace(&self, ray: &Ray, weight: f64, depth: u32) -> Vec3 {
        let parts = self.view.parts();
        let Some(hit) = nearest(self.view, ray) else {
            return parts.header.background;
        };
        let point = self.surface_point(ray, hit);
        let material = point.material;
        let mut color = material.color * material.ambient;
        for light in parts.lights {
            color += self.direct_light(&point, ray, light);
        }
        let weight = weight * material.reflection;
        if depth > 0 && weight > WEIGHT_MIN {
            let next = point.secondary_ray(reflect(ray.direction, point.normal));
            color += self.trace(&next, weight, depth - 1) * material.reflection;
        }
        color
    }

    /// Returns the Lambertian diffuse and Phong specular contribution of `light` at `point`.
    fn direct_light(&self, point: &SurfacePoint<'_>, ray: &Ray, light: &Light) -> Vec3 {
        let to_light = light.position - point.position;
        let Some(direction) = to_light.normalize() else {
            return Vec3::default();
        };
        let (cosine, material) = (point.normal.dot(direction), point.material);
        if cosine <= 0.0 || (material.diffuse == 0.0 && material.specular == 0.0) {
            return Vec3::default();
        }
        let shadow = point.secondary_ray(direction);
        if is_occluded(self.view, &shadow, to_light.length() - point.ray_offset) {
            return Vec3::default();
        }
        let mut color = material.color * (material.diffuse * cosine);
        let mirrored = reflect(ray.direction, point.normal).dot(direction);
        if material.specular > 0.0 && mirrored > 0.0 {
            color += Vec3::splat(material.specular * libm::pow(mirrored, material.shininess));
        }
        color.mul_elementwise(light.intensity)
    }

    fn surface_point(&self, ray: &Ray, hit: Hit) -> SurfacePoint<'_> {
        let parts = self.view.parts();
        let position = ray.at(hit.t);
        let (material, normal) = match hit.surface {
            Surface::Sphere(index) => {
                let sphere = &parts.spheres[index];
                (sphere.material, position - sphere.center)
            }
            Surface::Triangle(index) => {
                let triangle = &parts.triangles[index];
                let [a, b, c] = triangle.corners;
                (triangle.material, (b - a).cross(c - a))
            }
        };
        // If the primitive is too small to have a normal, treat it as facing the viewer.
        let normal = normal.normalize().unwrap_or(-ray.direction);
        let from_outside = normal.dot(ray.direction) <= 0.0;
        let side = if from_outside { 1.0 } else { -1.0 };
        SurfacePoint {
            position,
            material: &parts.materials[material as usize],
            normal: normal * side,
            ray_offset: 1e-9 * (self.extent + hit.t),
        }
    }
}

impl SurfacePoint<'_> {
    /// Returns a shadow or reflection ray, which starts just off the viewer's side of the surface.
    fn secondary_ray(&self, direction: Vec3) -> Ray {
        Ray::new(self.position + self.normal * self.ray_offset, direction)
    }
}

/// Reflects `direction` at a surface with the given `normal`.
fn reflect(direction: Vec3, normal: Vec3) -> Vec3 {
    direction - normal * (2.0 * direction.dot(normal))
}

#[cfg(test)]
mod tests;

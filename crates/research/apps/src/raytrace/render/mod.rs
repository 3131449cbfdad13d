//! Shading: computes the colors of rays and pixels.

use plurix::plain;

use super::camera::Lens;
use super::intersect::{Hit, Ray, Surface, nearest, transmittance};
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
    /// Maximum number of reflections and refractions per ray, 0 to 16.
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
    /// The true surface normal, oriented toward the viewer.
    geometric_normal: Vec3,
    /// The interpolated shading normal, oriented like `geometric_normal`.
    normal: Vec3,
    /// Whether the ray arrived from outside the surface.
    from_outside: bool,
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
        let mut follow = |direction: Vec3, fraction: f64| {
            if depth > 0 && weight * fraction > WEIGHT_MIN {
                let next = Ray::new(point.ray_origin(direction), direction);
                color += self.trace(&next, weight * fraction, depth - 1) * fraction;
            }
        };
        let mut reflection = material.reflection;
        if material.transmission > 0.0 {
            match refract(ray.direction, point.normal, point.refraction_ratio()) {
                Some(direction) => follow(direction, material.transmission),
                None => reflection += material.transmission,
            }
        }
        if reflection > 0.0 {
            follow(reflect(ray.direction, point.normal), reflection);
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
        if cosine <= 0.0 || point.geometric_normal.dot(direction) <= 0.0 {
            return Vec3::default();
        }
        if material.diffuse == 0.0 && material.specular == 0.0 {
            return Vec3::default();
        }
        let shadow = Ray::new(point.ray_origin(direction), direction);
        let fraction = transmittance(self.view, &shadow, to_light.length() - point.ray_offset);
        if fraction == 0.0 {
            return Vec3::default();
        }
        let mut color = material.color * (material.diffuse * cosine);
        let mirrored = reflect(ray.direction, point.normal).dot(direction);
        if material.specular > 0.0 && mirrored > 0.0 {
            color += Vec3::splat(material.specular * libm::pow(mirrored, material.shininess));
        }
        color.mul_elementwise(light.intensity) * fraction
    }

    fn surface_point(&self, ray: &Ray, hit: Hit) -> SurfacePoint<'_> {
        let parts = self.view.parts();
        let position = ray.at(hit.t);
        let (material, geometric_normal, normal) = match hit.surface {
            Surface::Sphere(index) => {
                let sphere = &parts.spheres[index];
                let normal = (position - sphere.center).normalize();
                (sphere.material, normal, normal)
            }
            Surface::Triangle(index, u, v) => {
                let triangle = &parts.triangles[index];
                let [a, b, c] = triangle.corners;
                let [na, nb, nc] = triangle.normals;
                let geometric_normal = (b - a).cross(c - a).normalize();
                let normal = (na * (1.0 - u - v) + nb * u + nc * v).normalize();
                let normal = normal.or(geometric_normal);
                (triangle.material, geometric_normal, normal)
            }
        };
        // If the primitive is too small to have a normal, treat it as facing the viewer.
        let geometric_normal = geometric_normal.unwrap_or(-ray.direction);
        let normal = normal.unwrap_or(geometric_normal);
        let from_outside = geometric_normal.dot(ray.direction) <= 0.0;
        let side = if from_outside { 1.0 } else { -1.0 };
        SurfacePoint {
            position,
            material: &parts.materials[material as usize],
            geometric_normal: geometric_normal * side,
            normal: normal * side,
            from_outside,
            ray_offset: 1e-9 * (self.extent + hit.t),
        }
    }
}

impl SurfacePoint<'_> {
    /// Returns the origin of a secondary ray, offset from the surface to the side that `direction`
    /// points to.
    fn ray_origin(&self, direction: Vec3) -> Vec3 {
        let is_inward = self.geometric_normal.dot(direction) < 0.0;
        let side = if is_inward { -1.0 } else { 1.0 };
        self.position + self.geometric_normal * (self.ray_offset * side)
    }

    /// Returns the index of refraction on the viewer's side divided by the index on the far side.
    fn refraction_ratio(&self) -> f64 {
        let inside = self.material.refraction_index;
        if self.from_outside {
            1.0 / inside
        } else {
            inside
        }
    }
}

/// Reflects `direction` at a surface with the given `normal`.
fn reflect(direction: Vec3, normal: Vec3) -> Vec3 {
    direction - normal * (2.0 * direction.dot(normal))
}

/// Returns the refracted direction according to Snell's law, or `None` for total internal
/// reflection. `normal` points to the side that the ray comes from.
fn refract(direction: Vec3, normal: Vec3, ratio: f64) -> Option<Vec3> {
    let cosine = -direction.dot(normal);
    let cos_squared = 1.0 - ratio * ratio * (1.0 - cosine * cosine);
    if cos_squared < 0.0 {
        return None;
    }
    (direction * ratio + normal * (ratio * cosine - cos_squared.sqrt())).normalize()
}

#[cfg(test)]
mod tests;

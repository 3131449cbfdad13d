//! The camera, lights and materials of the scene, and the colors of its rays and pixels.

use super::image::{ImageOptions, Pixel, Tile};
use super::scene::{Ray, Sphere, UP, hits};
use super::vector::{Vec3, vec3};

/// The position of the camera, which looks at the origin.
const EYE: Vec3 = vec3(2.1, 1.3, 1.7);
/// The tangent of half the vertical field of view, which is 45 degrees.
const HALF_VIEW: f64 = std::f64::consts::SQRT_2 - 1.0;
/// The positions of the white point lights.
const LIGHTS: [Vec3; 3] = [
    vec3(4.0, 3.0, 2.0),
    vec3(1.0, -4.0, 4.0),
    vec3(-3.0, 1.0, 5.0),
];
/// The brightness of each light, which is 1 / √3.
const LIGHT_INTENSITY: f64 = 0.577_350_269;

const WHITE: Vec3 = vec3(1.0, 1.0, 1.0);
const SKY_COLOR: Vec3 = vec3(0.078, 0.361, 0.753);
const FLOOR_COLOR: Vec3 = vec3(1.0, 0.75, 0.33);
const SPHERE_COLOR: Vec3 = vec3(0.5, 0.45, 0.35);
/// Fraction of the light that a sphere reflects like a mirror. The floor is matte.
const SPHERE_GLOSS: f64 = 0.5;
/// Phong exponent of the highlights. Larger values give smaller highlights.
const SHININESS: f64 = 45.2776;

/// Height of the square floor, and the distance from its center to its edges.
const FLOOR_Z: f64 = -0.5;
const FLOOR_EXTENT: f64 = 12.0;
/// Maximum number of reflections per ray.
const REFLECTIONS_MAX: u32 = 6;
/// Distance from a surface at which secondary rays start, so that they do not hit it again.
const SURFACE_OFFSET: f64 = 1e-8;

/// Renders `tile` in row-major order.
pub(super) fn render_tile(spheres: &[Sphere], image: &ImageOptions, tile: Tile) -> Vec<Pixel> {
    let forward = (EYE * -1.0).normalize();
    let right = forward.cross(UP).normalize();
    let down = forward.cross(right);
    // Returns the distance of a sample from the center of an image plane at distance 1.
    let offset = |pixel: u32, sample: u32, side: u32| {
        let position = f64::from(pixel) + (f64::from(sample) + 0.5) / f64::from(image.samples);
        (2.0 * position - f64::from(side)) * HALF_VIEW / f64::from(image.height)
    };
    let samples = image.samples * image.samples;
    let pixel = |x, y| {
        let mut sum = Vec3::default();
        for sample in 0..samples {
            let horizontal = right * offset(x, sample % image.samples, image.width);
            let vertical = down * offset(y, sample / image.samples, image.height);
            let (origin, direction) = (EYE, (forward + horizontal + vertical).normalize());
            sum = sum + trace(spheres, Ray { origin, direction }, REFLECTIONS_MAX);
        }
        // The cast saturates.
        [sum.x, sum.y, sum.z].map(|it| (it / f64::from(samples) * 255.0 + 0.5) as u8)
    };
    let row = |y| (tile.x..tile.x + tile.width).map(move |x| pixel(x, y));
    (tile.y..tile.y + tile.height).flat_map(row).collect()
}

/// Returns the color seen along `ray`, with at most `reflections` further rays.
fn trace(spheres: &[Sphere], ray: Ray, reflections: u32) -> Vec3 {
    // All spheres are above the floor, so the floor never hides one.
    let (point, normal, diffuse, gloss) = match hits(spheres, ray, f64::INFINITY).last() {
        Some((distance, sphere)) => {
            let point = ray.at(distance);
            let normal = (point - sphere.center).normalize();
            (point, normal, SPHERE_COLOR, SPHERE_GLOSS)
        }
        None => match hit_floor(ray) {
            Some(point) => (point, UP, FLOOR_COLOR, 0.0),
            None => return SKY_COLOR,
        },
    };
    let origin = point + normal * SURFACE_OFFSET;
    let mirrored = ray.direction - normal * (2.0 * ray.direction.dot(normal));
    let mut color = Vec3::default();
    for light in LIGHTS {
        let (direction, distance) = ((light - point).normalize(), (light - point).length());
        let cosine = normal.dot(direction);
        let mut obstacles = hits(spheres, Ray { origin, direction }, distance);
        if cosine <= 0.0 || obstacles.next().is_some() {
            continue;
        }
        // Add Lambert's diffuse reflection and Phong's highlight.
        color = color + diffuse * (LIGHT_INTENSITY * cosine);
        if gloss > 0.0 {
            let highlight = libm::pow(mirrored.dot(direction).max(0.0), SHININESS);
            color = color + WHITE * (LIGHT_INTENSITY * gloss * highlight);
        }
    }
    if gloss > 0.0 && reflections > 0 {
        let direction = mirrored;
        color = color + trace(spheres, Ray { origin, direction }, reflections - 1) * gloss;
    }
    color
}

/// Returns the point at which `ray`, which starts above the floor, hits the floor.
fn hit_floor(ray: Ray) -> Option<Vec3> {
    let point = ray.at((FLOOR_Z - ray.origin.z) / ray.direction.z);
    let is_inside = point.x.abs() <= FLOOR_EXTENT && point.y.abs() <= FLOOR_EXTENT;
    (ray.direction.z < 0.0 && is_inside).then_some(point)
}

#[cfg(test)]
mod tests {
    use super::super::scene::sphereflake;
    use super::*;
    use crate::app::parse_options;

    /// Returns the color of `target` as seen from `origin`, in a scene with a single sphere.
    fn look(origin: Vec3, target: Vec3, reflections: u32) -> Vec3 {
        let direction = (target - origin).normalize();
        trace(&sphereflake(0), Ray { origin, direction }, reflections)
    }

    #[test]
    fn rays_that_hit_nothing_see_the_sky() {
        for target in [EYE + UP, vec3(13.0, 0.0, FLOOR_Z)] {
            assert_eq!(look(EYE, target, 6), SKY_COLOR);
        }
    }

    #[test]
    fn floor_follows_the_cosines_of_the_lights_that_reach_it() {
        // The sphere casts the shadow of the first light on the second point.
        for (x, y, lights) in [(3.0, 3.0, &LIGHTS[..]), (-1.0, -0.75, &LIGHTS[1..])] {
            let point = vec3(x, y, FLOOR_Z);
            let cosines = lights.iter().map(|light| (*light - point).normalize().z);
            let expected = FLOOR_COLOR * (LIGHT_INTENSITY * cosines.sum::<f64>());
            assert!((look(point + UP, point, 6) - expected).length() < 1e-9);
        }
    }

    #[test]
    fn sphere_mirrors_what_is_behind_the_camera() {
        let [direct, both] = [0, 1].map(|reflections| look(UP * 2.0, UP, reflections));
        assert!((both - direct - SKY_COLOR * SPHERE_GLOSS).length() < 1e-9);
    }

    fn render(options: &str) -> Vec<Pixel> {
        let image: ImageOptions = parse_options(options);
        let mut pixels = vec![[0; 3]; image.pixels()];
        for tile in image.tiles() {
            let rendered = render_tile(&sphereflake(2), &image, tile);
            for (start, row) in image.rows(tile, &rendered) {
                pixels[start..][..row.len()].copy_from_slice(row);
            }
        }
        pixels
    }

    #[test]
    fn image_is_independent_of_tile_size() {
        let with_tiles = |side| render(&format!("--width 61 --height 47 --tile {side}"));
        let mut whole = with_tiles(100);
        assert!(with_tiles(1) == whole && with_tiles(16) == whole);
        whole.sort_unstable();
        whole.dedup();
        assert!(whole.len() > 100, "the image is nearly uniform");
    }

    #[test]
    fn supersampling_averages_the_pixel() {
        let samples = render("--width 4 --height 4 --samples 1");
        // The other components of the floor saturate.
        let sum: usize = samples.iter().map(|pixel| usize::from(pixel[2])).sum();
        let [_, _, blue] = render("--width 1 --height 1 --samples 4")[0];
        assert!(usize::from(blue).abs_diff(sum / 16) <= 1);
    }
}

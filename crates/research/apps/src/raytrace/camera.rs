//! Generates primary rays from pixel coordinates.

use super::intersect::Ray;
use super::scene::Camera;
use super::vector::{Vec3, vec3};

/// A camera's precomputed basis vectors and image scale.
pub(super) struct Lens {
    from: Vec3,
    forward: Vec3,
    right: Vec3,
    down: Vec3,
    hither: f64,
    /// Half the image's width and height, in pixels.
    half_size: [f64; 2],
    /// Side length of a pixel on an image plane at distance 1.
    pixel_size: f64,
}

impl Lens {
    /// Creates the lens for a validated camera.
    pub(super) fn new(camera: &Camera) -> Self {
        let forward = (camera.at - camera.from).normalize();
        let forward = forward.expect("a validated camera has a view direction");
        // If the view direction is parallel to `up`, choose an arbitrary orientation.
        let right = camera.up.normalize().and_then(|up| {
            let right = forward.cross(up);
            (right.length() > 1e-9).then(|| right.normalize()).flatten()
        });
        let right = right.or(perpendicular(forward));
        let right = right.expect("a unit vector has a perpendicular");
        let half_angle = camera.angle_degrees * 0.5 * (std::f64::consts::PI / 180.0);
        let half_size = [camera.width, camera.height].map(|side| f64::from(side) * 0.5);
        Self {
            from: camera.from,
            forward,
            right,
            down: forward.cross(right),
            hither: camera.hither,
            half_size,
            pixel_size: libm::tan(half_angle) / half_size[1],
        }
    }

    /// Returns the ray through image point (`x`, `y`), measured in pixels from the top left corner.
    /// The ray starts on the near (hither) plane.
    pub(super) fn ray(&self, x: f64, y: f64) -> Ray {
        let horizontal = self.right * ((x - self.half_size[0]) * self.pixel_size);
        let vertical = self.down * ((y - self.half_size[1]) * self.pixel_size);
        let direction = (self.forward + horizontal + vertical).normalize();
        let direction = direction.unwrap_or(self.forward);
        let start = self.hither / direction.dot(self.forward);
        Ray::new(self.from + direction * start, direction)
    }
}

/// Returns a unit vector that is perpendicular to the unit vector `axis`.
fn perpendicular(axis: Vec3) -> Option<Vec3> {
    let other = if axis.x.abs() < 0.5 {
        vec3(1.0, 0.0, 0.0)
    } else {
        vec3(0.0, 1.0, 0.0)
    };
    axis.cross(other).normalize()
}

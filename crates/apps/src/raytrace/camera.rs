//! From pixels to rays.

use super::cone::perpendicular_basis;
use super::intersect::Ray;
use super::scene::Camera;
use super::vector::Vec3;

/// A camera turned into the directions of its image.
pub(super) struct Lens {
    from: Vec3,
    forward: Vec3,
    right: Vec3,
    down: Vec3,
    hither: f64,
    /// Half the image in pixels.
    half_size: [f64; 2],
    /// Side of a pixel on a screen one unit before the eye.
    pixel_size: f64,
}

impl Lens {
    /// The lens of a camera that was checked.
    pub(super) fn new(camera: &Camera) -> Self {
        let forward = (camera.at - camera.from)
            .normalize()
            .expect("a checked camera looks somewhere");
        // Looking straight up or down, any direction serves as the image's upper edge.
        let right = camera.up.normalize().and_then(|up| {
            let right = forward.cross(up);
            (right.length() > 1e-9).then(|| right.normalize()).flatten()
        });
        let right = right
            .or(perpendicular_basis(forward).map(|(u, _)| u))
            .expect("a direction has others across");
        let half_angle = camera.angle_degrees * 0.5 * (std::f64::consts::PI / 180.0);
        let half_size = [
            f64::from(camera.width) * 0.5,
            f64::from(camera.height) * 0.5,
        ];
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

    /// The ray through a point of the image, in pixels from its upper left corner, starting on the
    /// hither plane.
    pub(super) fn ray(&self, x: f64, y: f64) -> Ray {
        let horizontal = self.right * ((x - self.half_size[0]) * self.pixel_size);
        let vertical = self.down * ((y - self.half_size[1]) * self.pixel_size);
        let direction = (self.forward + horizontal + vertical)
            .normalize()
            .unwrap_or(self.forward);
        let start = self.hither / direction.dot(self.forward);
        Ray::new(self.from + direction * start, direction)
    }
}

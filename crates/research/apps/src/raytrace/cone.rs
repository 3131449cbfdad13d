//! Tessellates the lateral surface of a cylinder or truncated cone. The shading normals are those
//! of the exact surface.

use super::vector::{Vec3, vec3};

/// Number of flat faces that approximate the surface.
const SIDES: u32 = 64;

/// A circle around the axis of a cone.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rim {
    pub(super) center: Vec3,
    pub(super) radius: f64,
}

/// A vertex position and its shading normal.
pub(super) type Vertex = (Vec3, Vec3);

/// Returns outward-facing triangles for the surface between two rims, or `None` if the cone is
/// degenerate (equal centers, both radii zero, or non-finite values).
pub(super) fn tessellate(base: Rim, apex: Rim) -> Option<Vec<[Vertex; 3]>> {
    let along = apex.center - base.center;
    let axis = along.normalize()?;
    if !(base.radius >= 0.0 && apex.radius >= 0.0 && base.radius + apex.radius > 0.0) {
        return None;
    }
    let (u, v) = perpendicular_basis(axis)?;
    let slope = (base.radius - apex.radius) / along.length();
    let spoke = |side: u32| {
        let angle = std::f64::consts::TAU * f64::from(side % SIDES) / f64::from(SIDES);
        let direction = u * libm::cos(angle) + v * libm::sin(angle);
        let normal = direction + axis * slope;
        let on = |rim: Rim| (rim.center + direction * rim.radius, normal);
        (on(base), on(apex))
    };
    let mut triangles = Vec::with_capacity(2 * SIDES as usize);
    for side in 0..SIDES {
        let ((low, high), (next_low, next_high)) = (spoke(side), spoke(side + 1));
        if base.radius > 0.0 {
            triangles.push([low, next_low, high]);
        }
        if apex.radius > 0.0 {
            triangles.push([next_low, next_high, high]);
        }
    }
    Some(triangles)
}

/// Returns two unit vectors that form a right-handed orthonormal basis with `axis`.
pub(super) fn perpendicular_basis(axis: Vec3) -> Option<(Vec3, Vec3)> {
    let helper = if axis.x.abs() < 0.5 {
        vec3(1.0, 0.0, 0.0)
    } else {
        vec3(0.0, 1.0, 0.0)
    };
    let u = axis.cross(helper).normalize()?;
    Some((u, axis.cross(u)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rim(z: f64, radius: f64) -> Rim {
        let center = vec3(1.0, 2.0, z);
        Rim { center, radius }
    }

    #[test]
    fn triangles_face_outward_with_vertices_on_rims() {
        for radius in [2.0, 1.0, 0.0] {
            let triangles = tessellate(rim(3.0, 2.0), rim(7.0, radius)).unwrap();
            assert_eq!(triangles.len(), if radius > 0.0 { 128 } else { 64 });
            for [(a, normal), (b, _), (c, _)] in triangles {
                assert!((b - a).cross(c - a).dot(normal) > 0.0);
                let distance = vec3(a.x - 1.0, a.y - 2.0, 0.0).length();
                let expected = if a.z == 3.0 { 2.0 } else { radius };
                assert!((distance - expected).abs() < 1e-12);
            }
        }
    }

    #[test]
    fn degenerate_cones_are_rejected() {
        for (base, apex) in [
            (rim(1.0, 1.0), rim(1.0, 2.0)),
            (rim(0.0, 0.0), rim(1.0, 0.0)),
            (rim(0.0, -1.0), rim(1.0, 2.0)),
            (rim(0.0, f64::NAN), rim(1.0, 2.0)),
            (rim(f64::NAN, 1.0), rim(1.0, 2.0)),
        ] {
            assert!(tessellate(base, apex).is_none());
        }
    }
}

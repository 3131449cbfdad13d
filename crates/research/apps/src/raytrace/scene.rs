//! The "sphereflake" from Eric Haines' Standard Procedural Databases (SPD; *A proposal for standard
//! graphics environments*, IEEE CG&A 1987), in which each sphere recursively carries nine smaller
//! ones.
//!
//! The spheres form their own bounding volume hierarchy. They are stored in preorder, so a ray that
//! passes a sphere at a large enough distance skips all descendants of that sphere.
//!
//! The original generator uses sines and cosines. This one uses only square roots, so that the
//! scene is bit-identical on every platform.

use plurix::plain;

use super::vector::{Vec3, vec3};

pub(super) const UP: Vec3 = vec3(0.0, 0.0, 1.0);

/// A sphere and the extent of its descendants.
#[plain]
pub(super) struct Sphere {
    pub(super) center: Vec3,
    radius: f64,
    /// Radius of a sphere around `center` that also contains all descendants.
    bound: f64,
    /// Number of descendants. They directly follow this sphere.
    descendants: u64,
}

/// A half-line whose `direction` is a unit vector.
#[derive(Clone, Copy)]
pub(super) struct Ray {
    pub(super) origin: Vec3,
    pub(super) direction: Vec3,
}

impl Ray {
    /// Returns the point at `distance` from the origin.
    pub(super) fn at(self, distance: f64) -> Vec3 {
        self.origin + self.direction * distance
    }
}

/// Returns the number of spheres at the recursion depth `size`, which is 1 + 9 + … + 9^`size`.
pub(super) fn sphere_count(size: u32) -> usize {
    (9_usize.pow(size + 1) - 1) / 8
}

/// Generates the spheres for the recursion depth `size`.
pub(super) fn sphereflake(size: u32) -> Vec<Sphere> {
    let mut spheres = Vec::new();
    add_flake(&mut spheres, Vec3::default(), 0.5, UP, size);
    spheres
}

/// Adds a sphere and `depth` generations of smaller spheres around it. `top` points away from the
/// sphere's parent.
fn add_flake(spheres: &mut Vec<Sphere>, center: Vec3, radius: f64, top: Vec3, depth: u32) {
    spheres.push(Sphere {
        center,
        radius,
        // Each generation adds its diameter to the bound.
        bound: radius * (2.0 - 1.0 / f64::from(3_u32.pow(depth))),
        descendants: sphere_count(depth) as u64 - 1,
    });
    if depth == 0 {
        return;
    }
    let child_radius = radius / 3.0;
    for direction in directions() {
        let outward = rotate_up_to(top, direction);
        let child_center = center + outward * (radius + child_radius);
        add_flake(spheres, child_center, child_radius, outward, depth - 1);
    }
}

/// Returns the directions to the children of an upright sphere: six around the equator and three
/// above it.
fn directions() -> [Vec3; 9] {
    let (root_2, root_3, root_6) = (2.0_f64.sqrt(), 3.0_f64.sqrt(), 6.0_f64.sqrt());
    // Cosine and sine of 15 degrees.
    let (cosine, sine) = ((root_6 + root_2) * 0.25, (root_6 - root_2) * 0.25);
    let trio = [
        vec3(1.0 / root_6, 1.0 / root_6, 2.0 / root_6),
        vec3(cosine, sine, 0.0),
        vec3(sine, cosine, 0.0),
    ];
    let rotate_120 = |v: Vec3| {
        let (cosine, sine) = (-0.5, root_3 * 0.5);
        vec3(v.x * cosine - v.y * sine, v.x * sine + v.y * cosine, v.z)
    };
    let (second, last) = (trio.map(rotate_120), trio.map(rotate_120).map(rotate_120));
    std::array::from_fn(|i| [trio, second, last][i / 3][i % 3])
}

/// Applies to `v` the shortest rotation that maps [`UP`] to `top` (Rodrigues' formula). If they are
/// opposite, rotates by 180 degrees about the y axis.
fn rotate_up_to(top: Vec3, v: Vec3) -> Vec3 {
    let cosine = top.z;
    if cosine < -1.0 + 1e-9 {
        return vec3(-v.x, v.y, -v.z);
    }
    let axis = UP.cross(top);
    v * cosine + axis.cross(v) + axis * (axis.dot(v) / (1.0 + cosine))
}

/// Yields spheres that `ray` enters before the distance `limit`, each with its distance. Every hit
/// is nearer than the previous one, and the last is the nearest of all.
pub(super) fn hits(
    spheres: &[Sphere],
    ray: Ray,
    mut limit: f64,
) -> impl Iterator<Item = (f64, &Sphere)> {
    let mut next = 0;
    std::iter::from_fn(move || {
        loop {
            let sphere = spheres.get(next)?;
            next += 1;
            // The ray comes closest to the center at the distance `middle`.
            let to_center = sphere.center - ray.origin;
            let middle = to_center.dot(ray.direction);
            let miss_squared = to_center.dot(to_center) - middle * middle;
            let Sphere { radius, bound, .. } = *sphere;
            if miss_squared > bound * bound || middle < -bound || middle > limit + bound {
                next += sphere.descendants as usize;
            } else if miss_squared <= radius * radius {
                let distance = middle - (radius * radius - miss_squared).sqrt();
                if distance > 0.0 && distance < limit {
                    limit = distance;
                    return Some((distance, sphere));
                }
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn sphere_counts_match_spd() {
        for (size, count) in (0..).zip([1, 10, 91, 820, 7381, 66430]) {
            assert_eq!([sphereflake(size).len(), sphere_count(size)], [count; 2]);
        }
    }

    /// The expected coordinates are from the output of the SPD generator.
    #[test]
    fn first_level_positions_match_spd() {
        let spheres = sphereflake(1);
        for (x, y, z) in [
            (0.272166, 0.272166, 0.544331),
            (0.643951, 0.172546, 0.0),
            (0.172546, 0.643951, 0.0),
            (-0.371785, 0.0996195, 0.544331),
            (-0.471405, 0.471405, 0.0),
            (-0.643951, -0.172546, 0.0),
            (0.0996195, -0.371785, 0.544331),
            (-0.172546, -0.643951, 0.0),
            (0.471405, -0.471405, 0.0),
        ] {
            let expected = vec3(x, y, z);
            let near = spheres
                .iter()
                .filter(|s| (s.center - expected).length() < 1e-5);
            assert_eq!(near.count(), 1, "{expected:?}");
        }
    }

    #[test]
    fn rotation_maps_up_to_top_and_preserves_length() {
        for top in directions().into_iter().chain([UP, UP * -1.0]) {
            assert!((rotate_up_to(top, UP) - top).length() < 1e-12);
            for v in directions() {
                assert!((rotate_up_to(top, v).length() - 1.0).abs() < 1e-12);
                assert!((rotate_up_to(top, v).dot(top) - v.dot(UP)).abs() < 1e-12);
            }
        }
    }

    /// Returns the distance to the nearest sphere on the ray from `origin` through `target`.
    fn nearest(spheres: &[Sphere], origin: Vec3, target: Vec3, limit: f64) -> Option<f64> {
        let direction = (target - origin).normalize();
        Some(hits(spheres, Ray { origin, direction }, limit).last()?.0)
    }

    #[test]
    fn intersection_matches_closed_form() {
        for (x, z, expected) in [
            (0.0, -10.0, Some(9.5)),
            (0.3, -10.0, Some(9.6)),
            (0.51, -10.0, None),
            (0.0, -30.0, None),
            (0.0, 10.0, None),
        ] {
            let origin = vec3(x, 0.0, z);
            let hit = nearest(&sphereflake(0), origin, origin + UP, 20.0);
            assert_eq!(hit.map(|it| (it * 1e9).round() / 1e9), expected, "{x}, {z}");
        }
    }

    fn point() -> impl Strategy<Value = Vec3> {
        prop::array::uniform3(-1.0..1.0).prop_map(|[x, y, z]| vec3(x, y, z))
    }

    proptest! {
        #[test]
        fn traversal_matches_brute_force(origin in point(), target in point(), limit in 0.0..3.0) {
            let spheres = sphereflake(3);
            let alone = |sphere: &Sphere| Sphere { bound: f64::INFINITY, ..*sphere };
            let all = spheres.iter().filter_map(|it| nearest(&[alone(it)], origin, target, limit));
            prop_assert_eq!(nearest(&spheres, origin, target, limit), all.min_by(f64::total_cmp));
        }
    }
}

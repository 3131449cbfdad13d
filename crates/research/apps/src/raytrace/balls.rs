//! Generates "balls", the sphereflake from Eric Haines' Standard Procedural Databases (SPD; *A
//! proposal for standard graphics environments*, IEEE CG&A 1987). Each sphere recursively carries
//! nine smaller ones. The scene also has a square floor and three lights.
//!
//! The original generator uses sines and cosines. This one uses only square roots, so that the
//! scene is bit-identical on every platform.

use super::builder::{Scene, SceneBuilder};
use super::scene::{Camera, Material};
use super::vector::{Vec3, vec3};
use crate::app::InvalidOption;

/// The maximum recursion depth, which produces 66,430 spheres.
pub const MAX_SIZE: u32 = 5;

/// Generates the sphereflake of recursion depth `size`, which has 1 + 9 + … + 9^`size` spheres.
/// SPD's object count also includes the floor: 7,382 for size 4.
pub fn scene(size: u32) -> Result<Scene, InvalidOption> {
    InvalidOption::check_range("--size", size, 0..=MAX_SIZE)?;
    let camera = Camera {
        from: vec3(2.1, 1.3, 1.7),
        at: vec3(0.0, 0.0, 0.0),
        up: UP,
        angle_degrees: 45.0,
        hither: 0.01,
        width: 512,
        height: 512,
    };
    let mut scene = SceneBuilder::new(camera, vec3(0.078, 0.361, 0.753));
    for (x, y, z) in [(4.0, 3.0, 2.0), (1.0, -4.0, 4.0), (-3.0, 1.0, 5.0)] {
        scene.light(vec3(x, y, z), Vec3::splat(1.0 / 3.0_f64.sqrt()));
    }
    scene.material(Material {
        color: vec3(1.0, 0.75, 0.33),
        ..Material::default()
    });
    let floor = [(12.0, 12.0), (-12.0, 12.0), (-12.0, -12.0), (12.0, -12.0)];
    let [a, b, c, d] = floor.map(|(x, y)| vec3(x, y, -0.5));
    scene.triangle([d, a, b]);
    scene.triangle([b, c, d]);
    scene.material(Material {
        color: vec3(1.0, 0.9, 0.7),
        diffuse: 0.5,
        specular: 0.5,
        shininess: 45.2776,
        reflection: 0.5,
        ..Material::default()
    });
    add_flake(&mut scene, Vec3::default(), 0.5, UP, size);
    Ok(scene.build().expect("the sphereflake is a valid scene"))
}

const UP: Vec3 = vec3(0.0, 0.0, 1.0);

/// Adds a sphere and `depth` generations of smaller spheres around it. `top` points away from the
/// sphere's parent.
fn add_flake(scene: &mut SceneBuilder, center: Vec3, radius: f64, top: Vec3, depth: u32) {
    scene.sphere(center, radius);
    if depth == 0 {
        return;
    }
    let child_radius = radius * (1.0 / 3.0);
    for direction in directions() {
        let outward = rotate_up_to(top, direction);
        let child_center = center + outward * (radius + child_radius);
        add_flake(scene, child_center, child_radius, outward, depth - 1);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sphere_counts_match_spd() {
        for (size, spheres) in [(0, 1), (1, 10), (2, 91), (3, 820), (4, 7381), (5, 66430)] {
            let scene = scene(size).unwrap();
            let parts = scene.parts();
            assert_eq!((parts.spheres.len(), parts.triangles.len()), (spheres, 2));
            assert_eq!(parts.lights.len(), 3);
        }
        assert_eq!(scene(6).unwrap_err().value, "6");
    }

    /// The expected coordinates are from the output of the SPD generator.
    #[test]
    fn first_level_positions_match_spd() {
        let scene = scene(1).unwrap();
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
            let spheres = scene.spheres.iter();
            let near = spheres.filter(|s| (s.center - expected).max_abs() < 1e-5);
            assert_eq!(near.count(), 1, "{expected:?}");
        }
    }

    #[test]
    fn rotation_maps_up_to_top_and_preserves_length() {
        for top in directions().into_iter().chain([UP, -UP]) {
            assert!((rotate_up_to(top, UP) - top).max_abs() < 1e-12);
            for v in directions() {
                assert!((rotate_up_to(top, v).length() - 1.0).abs() < 1e-12);
                assert!((rotate_up_to(top, v).dot(top) - v.dot(UP)).abs() < 1e-12);
            }
        }
    }
}

//! Tests single primitives against closed forms, and BVH traversal against brute force.

use proptest::prelude::*;

use super::super::builder::SceneBuilder;
use super::*;

fn ray(origin: [f64; 3], direction: [f64; 3]) -> Ray {
    let [point, direction] = [origin, direction].map(|[x, y, z]| vec3(x, y, z));
    Ray::new(point, direction.normalize().unwrap())
}

#[test]
fn sphere_intersection_matches_closed_form() {
    let sphere = Sphere {
        center: vec3(0.0, 0.0, 0.0),
        radius: 2.0,
        material: 0,
        reserved: [0; 3],
    };
    let axis = [0.0, 0.0, 1.0];
    for (origin, direction, expected) in [
        ([0.0, 0.0, -10.0], axis, Some(8.0)),
        ([1.0, 0.0, -10.0], axis, Some(10.0 - 3.0_f64.sqrt())),
        ([0.0, 0.0, 0.0], axis, Some(2.0)),
        ([0.0, 0.0, 10.0], axis, None),
        ([2.1, 0.0, -10.0], axis, None),
        ([-6.0; 3], [1.0; 3], Some(6.0 * 3.0_f64.sqrt() - 2.0)),
    ] {
        let hit = intersect_sphere(&sphere, &ray(origin, direction));
        assert_eq!(hit.is_some(), expected.is_some(), "{origin:?}");
        let error = hit.unwrap_or(0.0) - expected.unwrap_or(0.0);
        assert!(error.abs() < 1e-12, "{origin:?}");
    }
}

fn triangle(corners: [[f64; 3]; 3]) -> Triangle {
    let corners = corners.map(|[x, y, z]| vec3(x, y, z));
    Triangle {
        corners,
        material: 0,
        reserved: 0,
    }
}

#[test]
fn triangle_is_hit_from_both_sides_within_its_edges() {
    let triangle = triangle([[0.0, 0.0, 5.0], [4.0, 0.0, 5.0], [0.0, 4.0, 5.0]]);
    for (origin, direction, expected) in [
        ([1.0, 2.0, 0.0], [0.0, 0.0, 1.0], Some(5.0)),
        ([1.0, 2.0, 7.0], [0.0, 0.0, -1.0], Some(2.0)),
        ([1.0, 2.0, 7.0], [0.0, 0.0, 1.0], None),
        ([3.0, 3.0, 0.0], [0.0, 0.0, 1.0], None),
        ([0.0, 0.0, 0.0], [1.0, 0.0, 0.0], None),
    ] {
        let hit = intersect_triangle(&triangle, &ray(origin, direction));
        assert_eq!(hit, expected, "{origin:?}");
    }
}

#[test]
fn degenerate_triangles_are_never_hit() {
    for corners in [
        [[1.0, 0.0, 5.0]; 3],
        [[-1.0, 0.0, 5.0], [0.0, 0.0, 5.0], [1.0, 0.0, 5.0]],
        [[0.0, 0.0, 5.0], [1e-300, 0.0, 5.0], [0.0, 1e-300, 5.0]],
    ] {
        let ray = ray([0.0; 3], [0.0, 0.0, 1.0]);
        assert_eq!(intersect_triangle(&triangle(corners), &ray), None);
    }
}

fn point() -> impl Strategy<Value = [f64; 3]> {
    [-10.0..10.0, -10.0..10.0, -10.0..10.0f64]
}

/// Generates directions with many zero components, which are the edge case for slab tests.
fn direction() -> impl Strategy<Value = [f64; 3]> {
    let coordinate =
        || prop_oneof![2 => -1.0..1.0, 1 => Just(0.0), 1 => Just(-0.0), 1 => Just(1.0)];
    [coordinate(), coordinate(), coordinate()].prop_filter("zero direction", |d| *d != [0.0; 3])
}

proptest! {
    #[test]
    fn bvh_traversal_matches_brute_force(
        spheres in prop::collection::vec((point(), 0.01..2.0), 0..60),
        triangles in prop::collection::vec([point(), point(), point()], 0..60),
        rays in prop::collection::vec((point(), direction()), 20),
    ) {
        let mut builder = SceneBuilder::default();
        for ([x, y, z], radius) in spheres {
            builder.sphere(vec3(x, y, z), radius);
        }
        for corners in triangles {
            builder.triangle(corners.map(|[x, y, z]| vec3(x, y, z)));
        }
        let scene = builder.build().unwrap();
        let view = scene.view();
        for (origin, direction) in rays {
            let ray = ray(origin, direction);
            let spheres = scene.parts().spheres.iter().filter_map(|s| intersect_sphere(s, &ray));
            let triangles = scene.parts().triangles.iter().filter_map(|t| intersect_triangle(t, &ray));
            let expected = spheres.chain(triangles).min_by(f64::total_cmp);
            prop_assert_eq!(nearest(&view, &ray).map(|hit| hit.t), expected);
            let limit = 5.0;
            let shadow = expected.is_some_and(|t| t < limit);
            prop_assert_eq!(is_occluded(&view, &ray, limit), shadow);
        }
    }
}

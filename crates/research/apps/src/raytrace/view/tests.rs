//! Tests that invalid scenes are rejected, and that corrupt scenes are either rejected or render
//! safely.

use proptest::prelude::*;
use zerocopy::IntoBytes;

use super::super::{RenderOptions, Tile, balls, builder::SceneBuilder, render_tile};
use super::*;

#[test]
fn invalid_cameras_are_rejected() {
    let camera_changes: [fn(&mut Camera); 6] = [
        |it| it.at = it.from,
        |it| it.from = Vec3::splat(f64::NAN),
        |it| it.up = Vec3::default(),
        |it| it.angle_degrees = 0.0,
        |it| it.angle_degrees = 180.0,
        |it| it.hither = f64::NAN,
    ];
    for change in camera_changes {
        let mut builder = SceneBuilder::default();
        change(&mut builder.camera);
        let error = builder.build().unwrap_err();
        assert!(matches!(error, SceneError::Value { item: "camera", .. }));
    }
}

#[test]
fn empty_and_oversized_images_are_rejected() {
    let oversized = [(u32::MAX, u32::MAX), (SIDE_MAX + 1, 1), (32768, 32768)];
    for (width, height) in [(0, 1), (1, 0)].into_iter().chain(oversized) {
        let mut builder = SceneBuilder::default();
        (builder.camera.width, builder.camera.height) = (width, height);
        let error = builder.build().unwrap_err();
        assert_eq!(error, SceneError::Resolution { width, height });
    }
}

#[test]
fn slice_lengths_must_match_header() {
    let mut scene = balls::scene(2).unwrap();
    scene.spheres.remove(0);
    let expected = SceneError::Count {
        items: "spheres",
        declared: 91,
        count: 90,
    };
    assert_eq!(SceneView::check(scene.parts()).unwrap_err(), expected);
}

/// Builds a maximally unbalanced tree with `length` inner nodes.
fn chain(length: usize, leans_left: bool) -> Vec<Node> {
    let total = 2 * length + 1;
    let node = |right: usize| Node {
        min: Vec3::splat(-1.0),
        max: Vec3::splat(1.0),
        right: right as u32,
        first_sphere: 0,
        first_triangle: 0,
        spheres: 0,
        triangles: 0,
    };
    let right = |i: usize| match leans_left {
        true if i < length => total - 1 - i,
        false if i + 1 < total && i.is_multiple_of(2) => i + 2,
        _ => 0,
    };
    (0..total).map(right).map(node).collect()
}

#[test]
fn malformed_bvh_is_rejected() {
    let check = |nodes: &[Node]| {
        let mut scene = SceneBuilder::default().build().unwrap();
        (scene.header.nodes, scene.nodes) = (nodes.len() as u32, nodes.to_vec());
        SceneView::check(scene.parts()).map(drop)
    };
    for leans_left in [true, false] {
        assert_eq!(check(&chain(TREE_DEPTH_MAX, leans_left)), Ok(()));
        let error = check(&chain(TREE_DEPTH_MAX + 1, leans_left)).unwrap_err();
        assert!(error.to_string().contains("the tree is too deep"));
    }
    let tree = chain(3, true);
    for (index, right) in [(0, 1), (0, 0), (1, 6), (2, u32::MAX), (3, 1), (6, 3)] {
        let mut broken = tree.clone();
        broken[index].right = right;
        assert!(check(&broken).is_err(), "{index} to {right}");
    }
    assert!(check(&tree[..6]).is_err());
    let mut missing_sphere = tree.clone();
    missing_sphere[6].spheres = 1;
    assert!(check(&missing_sphere).is_err());
}

proptest! {
    /// After any single-byte corruption, the scene is either rejected or rendered in bounded time.
    #[test]
    fn corrupt_scene_is_rejected_or_renders(slice in 0usize..4, at: prop::sample::Index, value: u8) {
        let mut scene = balls::scene(2).unwrap();
        scene.set_resolution(12, 12).unwrap();
        let bytes = match slice {
            0 => scene.header.as_mut_bytes(),
            1 => scene.spheres.as_mut_bytes(),
            2 => scene.triangles.as_mut_bytes(),
            _ => scene.nodes.as_mut_bytes(),
        };
        let at = at.index(bytes.len());
        bytes[at] = value;
        if let Ok(view) = SceneView::check(scene.parts()) {
            let tile = Tile::new(0, 0, 12, 12);
            let pixels = render_tile(&view, tile, RenderOptions::default()).unwrap();
            prop_assert!(pixels.len() <= tile.pixels());
        }
    }
}

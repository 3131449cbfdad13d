//! Tests rendered pixels against closed forms, and checks that rendering is deterministic.

use super::super::scene::Camera;
use super::super::tile::{Canvas, tiles};
use super::super::vector::vec3;
use super::super::{Scene, balls, builder::SceneBuilder};
use super::*;

fn render(scene: &Scene, options: RenderOptions) -> Canvas {
    let Camera { width, height, .. } = *scene.camera();
    let mut canvas = Canvas::new(width, height);
    let tile = Tile::new(0, 0, width, height);
    canvas.put(tile, &render_tile(&scene.view(), tile, options).unwrap());
    canvas
}

fn middle_pixel(builder: SceneBuilder) -> Pixel {
    render(&builder.build().unwrap(), RenderOptions::default()).pixels[4]
}

/// Returns an empty scene with a 3×3 image. The camera is at (0, 0, 10), and the middle pixel is
/// centered on the origin.
fn background() -> SceneBuilder {
    let mut builder = SceneBuilder::new(Camera::default(), vec3(0.2, 0.4, 0.6));
    (builder.camera.width, builder.camera.height) = (3, 3);
    builder
}

/// A large triangle through (0, 0, `z`) that faces the camera.
fn wall(z: f64) -> [Vec3; 3] {
    [[-99.0, -99.0], [99.0, -99.0], [0.0, 99.0]].map(|[x, y]| vec3(x, y, z))
}

/// A material that shows `color` without any light.
fn glow(color: Vec3) -> Material {
    Material {
        color,
        ambient: 1.0,
        diffuse: 0.0,
        ..Material::default()
    }
}

fn options(samples: u32, depth: u32) -> RenderOptions {
    RenderOptions { samples, depth }
}

const BACKGROUND: Pixel = [51, 102, 153];

#[test]
fn missed_rays_get_background_color() {
    let canvas = render(&background().build().unwrap(), RenderOptions::default());
    assert!(canvas.pixels.iter().all(|&pixel| pixel == BACKGROUND));
}

#[test]
fn diffuse_light_follows_the_cosine() {
    // The three cases light the sphere from the front, at 60 degrees to the surface normal, and
    // from behind.
    let aside = 3.0_f64.sqrt();
    for (position, expected) in [
        (vec3(0.0, 0.0, 5.0), 255),
        (vec3(aside, 0.0, 2.0), 128),
        (vec3(0.0, 0.0, -5.0), 0),
    ] {
        let mut builder = background();
        builder.sphere(vec3(0.0, 0.0, 0.0), 1.0);
        builder.light(position, vec3(1.0, 0.5, 0.0));
        let [red, green, blue] = middle_pixel(builder);
        assert_eq!((red, blue), (expected, 0), "{position:?}");
        assert!(green.abs_diff(expected / 2) <= 1);
    }
}

#[test]
fn spheres_cast_shadows() {
    for (has_sphere, expected) in [(false, 255), (true, 0)] {
        let mut builder = background();
        builder.triangle(wall(0.0));
        builder.light(vec3(100.0, 0.0, 1e6), Vec3::splat(1.0));
        if has_sphere {
            builder.sphere(vec3(50.0, 0.0, 5e5), 1.0);
        }
        assert_eq!(middle_pixel(builder), [expected; 3], "{has_sphere}");
    }
}

#[test]
fn a_mirror_shows_what_is_behind_the_camera() {
    let mut builder = background();
    builder.material(Material {
        diffuse: 0.0,
        reflection: 1.0,
        ..Material::default()
    });
    builder.triangle(wall(0.0));
    builder.material(glow(vec3(0.0, 1.0, 0.0)));
    builder.sphere(vec3(0.0, 0.0, 20.0), 1.0);
    assert_eq!(middle_pixel(builder), [0, 255, 0]);
}

#[test]
fn image_is_independent_of_tile_size_and_order() {
    let mut scene = balls::scene(2).unwrap();
    scene.set_resolution(61, 47).unwrap();
    for samples in [1, 2] {
        let options = options(samples, 6);
        let whole = render(&scene, options);
        let mut distinct: Vec<Pixel> = whole.pixels.to_vec();
        distinct.sort_unstable();
        distinct.dedup();
        assert!(distinct.len() > 100, "the image is nearly uniform");
        for edge in [1, 16, 100] {
            let mut canvas = Canvas::new(61, 47);
            let mut all: Vec<Tile> = tiles(61, 47, edge).collect();
            all.reverse();
            for tile in all {
                canvas.put(tile, &render_tile(&scene.view(), tile, options).unwrap());
            }
            assert!(canvas == whole, "tiles of {edge} with {samples} samples");
        }
    }
}

#[test]
fn supersampling_averages_the_pixel() {
    let mut builder = SceneBuilder::default();
    (builder.camera.width, builder.camera.height) = (1, 1);
    builder.material(glow(Vec3::splat(1.0)));
    let right_half = [(0.0, -99.0), (99.0, 0.0), (0.0, 99.0)];
    builder.triangle(right_half.map(|(x, y)| vec3(x, y, 0.0)));
    let scene = builder.build().unwrap();
    assert_eq!(render(&scene, options(4, 6)).pixels, [[128; 3]]);
}

#[test]
fn out_of_range_options_and_tiles_do_not_panic() {
    let scene = background().build().unwrap();
    let view = scene.view();
    let tile = Tile::new(2, 1, u32::MAX, u32::MAX);
    assert_eq!(render_tile(&view, tile, options(1, 6)).unwrap().len(), 2);
    let outside = Tile::new(9, 9, 5, 5);
    assert_eq!(render_tile(&view, outside, options(1, 6)), Ok(Vec::new()));
    let error = |samples, depth| render_tile(&view, tile, options(samples, depth)).unwrap_err();
    assert_eq!(error(0, 6).option, "--samples");
    assert_eq!(error(1000, 6).value, "1000");
    assert_eq!(error(1, 99).value, "99");
}

/// Renders parallel mirrors, between which a ray would bounce forever, with degenerate camera
/// settings.
#[test]
fn facing_mirrors_and_extreme_cameras_terminate() {
    for (up, angle_degrees) in [
        (vec3(0.0, 0.0, 1.0), 45.0),
        (vec3(0.0, 0.0, -1.0), 179.999),
        (vec3(1e-200, 1.0, 0.0), 1e-9),
        (vec3(1e12, 0.0, 1.0), 1e-300),
    ] {
        let mut builder = background();
        let camera = &mut builder.camera;
        (camera.up, camera.angle_degrees, camera.hither) = (up, angle_degrees, 1.0);
        builder.material(Material {
            reflection: 1.0,
            ..Material::default()
        });
        builder.triangle(wall(-1.0));
        builder.triangle(wall(12.0));
        builder.sphere(vec3(0.0, 0.0, 0.0), 1e-12);
        builder.sphere(vec3(0.0, 1e12, 0.0), 1e12);
        let scene = builder.build().unwrap();
        assert_eq!(render(&scene, options(1, 10)).pixels.len(), 9);
    }
}

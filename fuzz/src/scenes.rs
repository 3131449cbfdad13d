//! Fuzzes the ray tracer's scene parsers. Any text must give either a renderable scene or an error
//! with a valid line number.

use std::path::Path;

use plurix_apps::raytrace::{LoadError, RenderOptions, Scene, Tile, nff, obj, render_tile};

use crate::Seeds;

/// Width and height at which every scene is rendered, in pixels.
const IMAGE_SIDE: u32 = 3;
/// Separates an OBJ file from its material library in the input.
const SEPARATOR: u8 = 0;

pub(crate) fn check_nff(bytes: &[u8]) {
    check_result(nff::parse("a.nff", bytes), bytes);
}

pub(crate) fn check_obj(bytes: &[u8]) {
    let mut texts = bytes.splitn(2, |byte| *byte == SEPARATOR);
    let (text, library) = (texts.next().unwrap_or_default(), texts.next());
    let open = |_: &Path| match library {
        Some(library) => Ok(library.to_vec()),
        None => Err(std::io::ErrorKind::NotFound.into()),
    };
    check_result(obj::parse(Path::new("a.obj"), text, open), bytes);
}

fn check_result(parsed: Result<Scene, LoadError>, bytes: &[u8]) {
    match parsed {
        Ok(scene) => render(scene),
        Err(error) => {
            let lines = 1 + bytes.iter().filter(|byte| **byte == b'\n').count();
            let line = match error {
                LoadError::Syntax { line, .. }
                | LoadError::Wavefront { line, .. }
                | LoadError::Invalid { line, .. }
                | LoadError::Viewpoint { line, .. } => line,
                _ => 1,
            };
            assert!((1..=lines).contains(&line), "only {lines} lines: {error}");
        }
    }
}

/// Checks that an accepted scene can be rendered.
fn render(mut scene: Scene) {
    scene
        .set_resolution(IMAGE_SIDE, IMAGE_SIDE)
        .expect("a smaller image is also valid");
    let tile = Tile::new(0, 0, IMAGE_SIDE, IMAGE_SIDE);
    let pixels = render_tile(&scene.view(), tile, RenderOptions::default());
    let pixels = pixels.expect("the default options are in range");
    assert_eq!(pixels.len(), tile.pixels());
}

pub(crate) fn nff_seeds() -> Seeds {
    let view = "v\nfrom 0 0 9\nat 0 0 0\nup 0 1 0\nangle 40\nhither 1\nresolution 8 6\n";
    let all = format!(
        "# all\n{view}b 0.1 0.2 0.3\nl 1 2 3\nl 4 5 6 0.5 0.6 0.7\nf 1 0.5 0.25 0.8 0.1 20 0.3 1.5\n\
         s 0 0 0 2\np 4\n0 0 0\n1 0 0\n1 1 0\n0 1 0\npp 3\n0 0 0 0 0 1\n1 0 0 0 0 1\n0 1 0 0 0 1\n\
         c\n0 0 0 1\n0 0 1 0\ns 1 1 1 -3\n"
    );
    vec![
        ("all", all.into_bytes()),
        ("sphere", format!("{view}s 0 0 0 1").into_bytes()),
    ]
}

pub(crate) fn obj_seeds() -> Seeds {
    let square = "v 0 0 0\nv 1 0 0\nv 1 1 0\nv 0 1 0\n";
    let plain = format!("{square}vn 0 0 1\nf 1//1 2//1 3//1 4//1\nf -4 -3 -2\n");
    let library = "newmtl a\nKd 1 0 0\nKs 0.3 0.3 0.3\nNs 30\nillum 3\nd 0.25\nNi 1.5\n";
    let colored = format!("mtllib a.mtl\n{square}usemtl a\nf 1 2 3\n\0{library}");
    vec![
        ("plain", plain.into_bytes()),
        ("coloured", colored.into_bytes()),
    ]
}

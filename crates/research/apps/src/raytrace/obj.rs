//! Loader for Wavefront OBJ files and their materials (MTL). The format has no camera or lights, so
//! the camera is fitted to the bounding box and a light is placed at the camera.

use std::cell::Cell;
use std::io::{self, ErrorKind};
use std::path::Path;

use tobj::{LoadOptions, Mesh};

use super::LoadError;
use super::builder::{Scene, SceneBuilder};
use super::polygon::CORNERS_MAX;
use super::scene::{COORDINATE_MAX, Camera, Material};
use super::vector::{Vec3, vec3};
use super::view::SceneError;

const BACKGROUND: Vec3 = vec3(0.75, 0.8, 0.85);

/// Loads the OBJ file at `path`. Surfaces are light gray if they have no material or the material
/// library is missing.
pub fn load(path: &Path) -> Result<Scene, LoadError> {
    let text = std::fs::read(path).map_err(|source| read_error(path, source))?;
    parse(path, &text, |library| std::fs::read(library))
}

/// Parses `text` like [`load`]. `path` is used in error messages and to locate material libraries,
/// which are read with `open`.
pub fn parse(
    path: &Path,
    text: &[u8],
    open: impl Fn(&Path) -> io::Result<Vec<u8>>,
) -> Result<Scene, LoadError> {
    let file = path.display().to_string();
    let options = LoadOptions {
        single_index: true,
        ignore_points: true,
        ignore_lines: true,
        ..LoadOptions::default()
    };
    // `tobj` can only propagate its own error type, so store the real error here.
    let library_error = Cell::new(None);
    let library = |name: &Path| {
        let path = path.with_file_name(name);
        let text = match open(&path) {
            Err(source) if source.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            text => text.map_err(|source| read_error(&path, source)),
        };
        let read = text.and_then(|text| run_parser(&path, &text, |rest| tobj::load_mtl_buf(rest)));
        read.map_err(|error| {
            library_error.set(Some(error));
            tobj::LoadError::GenericFailure
        })
    };
    let read = run_parser(path, text, |rest| {
        tobj::load_obj_buf(rest, &options, library)
    });
    if let Some(error) = library_error.take() {
        return Err(error);
    }
    let (mut models, materials) = read?;
    models.retain(|model| !model.mesh.indices.is_empty());
    // `tobj` skips unknown lines, so a file in another format simply yields no faces.
    if models.is_empty() {
        return Err(LoadError::NoFaces { file });
    }
    let materials = materials.unwrap_or_default();
    let mut scene = SceneBuilder::new(Camera::default(), BACKGROUND);
    for (index, tobj::Model { mesh, .. }) in models.iter().enumerate() {
        let material = mesh.material_id.and_then(|id| materials.get(id));
        scene.material(material.map_or_else(default_material, convert_material));
        add_faces(&mut scene, mesh).map_err(|rule| {
            let (file, item) = (file.clone(), "object");
            let source = SceneError::Value { item, index, rule };
            LoadError::Scene { file, source }
        })?;
    }
    if let Some(bounds) = scene.bounds() {
        scene.camera = fit_camera(bounds);
    }
    scene.add_default_light();
    let built = scene.build();
    built.map_err(|source| LoadError::Scene { file, source })
}

fn read_error(path: &Path, source: io::Error) -> LoadError {
    let file = path.display().to_string();
    LoadError::Read { file, source }
}

/// Runs the parser `reader` on `text`. On failure, derives the line number from how much input the
/// parser consumed.
fn run_parser<T>(
    path: &Path,
    text: &[u8],
    reader: impl FnOnce(&mut &[u8]) -> Result<T, tobj::LoadError>,
) -> Result<T, LoadError> {
    // Old files have names and comments that are not valid UTF-8. Everything else is ASCII.
    let text = String::from_utf8_lossy(text);
    let mut rest = text.as_bytes();
    let read = match precheck(&text) {
        Some(error) => Err(error),
        None => reader(&mut rest).map_err(|source| {
            let consumed = &text.as_bytes()[..text.len() - rest.len()];
            let lines = consumed.split_inclusive(|byte| *byte == b'\n');
            (lines.count(), source)
        }),
    };
    read.map_err(|(line, source)| {
        let file = path.display().to_string();
        LoadError::Wavefront { file, line, source }
    })
}

/// Finds the first line that `tobj` would panic on or would report only after the last face: a
/// color with fewer than three components, or an out-of-range vertex index.
fn precheck(text: &str) -> Option<(usize, tobj::LoadError)> {
    const KINDS: [&str; 3] = ["v", "vt", "vn"];
    let lines = || text.lines().map(str::split_whitespace);
    let all = KINDS.map(|kind| {
        let of_kind = lines().filter(|words| words.clone().next() == Some(kind));
        of_kind.count() as i64
    });
    let mut before = [0; 3];
    (1..).zip(lines()).find_map(|(number, mut words)| {
        let keyword = words.next()?;
        if let Some(kind) = KINDS.iter().position(|kind| *kind == keyword) {
            before[kind] += 1;
        }
        // Indices start at 1. Negative indices are relative to the current line.
        let is_valid_index = |(kind, index): (usize, &str)| match index.parse::<i64>() {
            Ok(at) if kind < 3 => at != 0 && (-before[kind]..=all[kind]).contains(&at),
            _ => kind > 0 || !index.is_empty(),
        };
        let error = match keyword {
            "Ka" | "Kd" | "Ks" | "Ke" if words.by_ref().count() < 3 => {
                tobj::LoadError::MaterialParseError
            }
            "f" | "l" if !words.all(|corner| corner.split('/').enumerate().all(is_valid_index)) => {
                tobj::LoadError::FaceVertexOutOfBounds
            }
            _ => return None,
        };
        Some((number, error))
    })
}

fn add_faces(scene: &mut SceneBuilder, mesh: &Mesh) -> Result<(), &'static str> {
    let [positions, normals] = [&mesh.positions, &mesh.normals].map(|numbers| {
        let points = numbers.as_chunks().0.iter();
        points.map(|point| vector(*point)).collect::<Vec<Vec3>>()
    });
    let is_in_range = |point: &Vec3| point.all(|it| it.abs() <= COORDINATE_MAX);
    if !positions.iter().all(is_in_range) {
        return Err("coordinates must be at most 1e12");
    }
    let mut rest = &mesh.indices[..];
    // `face_arities` is empty if the mesh contains only triangles.
    let arities = mesh.face_arities.iter().map(|arity| *arity as usize);
    for arity in arities.chain(std::iter::repeat(3)) {
        if arity > CORNERS_MAX {
            return Err("a face must have at most 4096 corners");
        }
        let Some((face, others)) = rest.split_at_checked(arity) else {
            break;
        };
        rest = others;
        let pick =
            |from: &[Vec3]| -> Vec<Vec3> { face.iter().map(|at| from[*at as usize]).collect() };
        // `tobj` emits normals only for faces that specify them, so they line up with the positions
        // only if all faces do.
        if normals.len() == positions.len() {
            scene.patch(&pick(&positions), &pick(&normals));
        } else {
            scene.polygon(&pick(&positions));
        }
    }
    Ok(())
}

fn vector(numbers: [f32; 3]) -> Vec3 {
    let [x, y, z] = numbers.map(f64::from);
    vec3(x, y, z)
}

/// Light gray with a small ambient term.
fn default_material() -> Material {
    Material {
        color: Vec3::splat(0.8),
        ambient: 0.1,
        diffuse: 0.9,
        ..Material::default()
    }
}

/// Approximates an MTL material in this renderer's shading model. Only illumination models 3 and
/// above are reflective.
fn convert_material(material: &tobj::Material) -> Material {
    let specular = material.specular.map(vector).unwrap_or_default();
    let highlight = (specular.x + specular.y + specular.z) * (1.0 / 3.0);
    let mirrors = material.illumination_model >= Some(3);
    Material {
        color: material.diffuse.map_or(Vec3::splat(0.8), vector),
        specular: highlight,
        shininess: material.shininess.unwrap_or(10.0).into(),
        reflection: if mirrors { highlight } else { 0.0 },
        transmission: 1.0 - f64::from(material.dissolve.unwrap_or(1.0)),
        refraction_index: material.optical_density.unwrap_or(1.0).into(),
        ..default_material()
    }
}

/// Returns a camera that views the whole bounding box from the upper front right.
fn fit_camera((min, max): (Vec3, Vec3)) -> Camera {
    let center = (min + max) * 0.5;
    let radius = ((max - min).length() * 0.5).max(1e-9);
    let angle_degrees = 40.0;
    let half_angle = angle_degrees * 0.5 * (std::f64::consts::PI / 180.0);
    let direction = vec3(0.5, 0.4, 1.0).normalize().expect("nonzero vector");
    Camera {
        from: center + direction * (radius / libm::sin(half_angle)),
        at: center,
        angle_degrees,
        ..Camera::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CUBE: &str = "mtllib a.mtl\nv 0 0 0\nv 1 0 0\nv 1 1 0\nv 0 1 0\nv 0 0 1\nv 1 0 1\nv 1 1 1\n\
        v 0 1 1\nusemtl red\nf 1 4 3 2\nf 5 6 7 8\nusemtl glass\nf 1 2 6 5\nf 2 3 7 6\nf 3 4 8 7\n\
        f 4 1 5 8\n";
    const LIBRARY: &str = "newmtl red\nKd 1 0 0\nKs 0.2 0.2 0.2\nNs 30\nillum 2\n\
        newmtl glass\nKd 0 0 1\nKs 0.3 0.3 0.3\nd 0.25\nNi 1.5\nillum 4\n";

    /// Parses `text` with the given material library. An empty `library` simulates a missing file.
    fn load_text(text: &str, library: &str) -> Result<Scene, LoadError> {
        parse(Path::new("a.obj"), text.as_bytes(), |_| match library {
            "" => Err(ErrorKind::NotFound.into()),
            library => Ok(library.into()),
        })
    }

    #[test]
    fn parses_faces_and_materials() {
        let scene = load_text(CUBE, LIBRARY).unwrap();
        let parts = scene.parts();
        assert_eq!(parts.triangles.len(), 12);
        let colors: Vec<Vec3> = parts.materials.iter().map(|m| m.color).collect();
        assert_eq!(colors, [vec3(1.0, 0.0, 0.0), vec3(0.0, 0.0, 1.0)]);
        let [red, glass] = [parts.materials[0], parts.materials[1]];
        let red = (red.shininess, red.reflection, red.transmission);
        assert_eq!(red, (30.0, 0.0, 0.0));
        assert!((glass.reflection - 0.3).abs() < 1e-6);
        assert_eq!((glass.transmission, glass.refraction_index), (0.75, 1.5));
    }

    #[test]
    fn camera_frames_bounding_box_and_has_light() {
        let scene = load_text(CUBE, "").expect("a library may be missing");
        let camera = scene.camera();
        assert_eq!(camera.at, Vec3::splat(0.5));
        assert_eq!(scene.parts().lights[0].position, camera.from);
        let distance = (camera.from - camera.at).length();
        assert!(distance > 3.0_f64.sqrt() && distance < 5.0);
    }

    #[test]
    fn concave_face_keeps_its_area() {
        let scene = load_text("v 0 0 0\nv 2 1 0\nv 0 2 0\nv 1 1 0\nf 1 2 3 4\n", "").unwrap();
        let area = scene.parts().triangles.iter().map(|triangle| {
            let [a, b, c] = triangle.corners;
            (b - a).cross(c - a).length() * 0.5
        });
        assert!((area.sum::<f64>() - 1.0).abs() < 1e-12);
    }

    #[test]
    fn errors_report_file_and_line() {
        for (text, library, location) in [
            ("f 1 2 3\n", "", "a.obj:1"),
            ("# two\nv 1 2\n", "", "a.obj:2"),
            ("v 0 0 0\nf 1 1 9\n", "", "a.obj:2"),
            ("v 0 0 0\n\nf 1 1 0\n", "", "a.obj:3"),
            ("v 0 0 0\nf -1 -1 -2\nv 1 1 1\n", "", "a.obj:2"),
            ("v 0 0 x\n", "", "a.obj:1"),
            ("v 0 0 0\nf 1 1 /1\n", "", "a.obj:2"),
            ("v 0 0 0\nf 1/1/1/1 1 1\n", "", "a.obj:2"),
            (
                "v 0 0 0\nvn 0 0 1\nf 1//1 1//1 1//9223372036854775807\n",
                "",
                "a.obj:3",
            ),
            (CUBE, "newmtl red\nKd 1 0\n", "a.mtl:2"),
            (CUBE, "Ks\n", "a.mtl:1"),
            (CUBE, "newmtl a\n\nd opaque\n", "a.mtl:3"),
        ] {
            match load_text(text, library) {
                Err(LoadError::Wavefront { file, line, .. }) => {
                    assert_eq!(format!("{file}:{line}"), location, "{text:?} {library:?}");
                }
                other => panic!("{text:?} {library:?} gave {other:?}"),
            }
        }
    }

    #[test]
    fn unrenderable_files_are_rejected() {
        for coordinate in ["nan", "1e30"] {
            let text = format!("v {coordinate} 0 0\nv 1 0 0\nv 0 1 0\nf 1 2 3\n");
            let error = load_text(&text, "").expect_err(coordinate);
            assert!(matches!(error, LoadError::Scene { .. }), "{error}");
        }
        let missing = load(Path::new("/nonexistent/a.obj"));
        assert!(matches!(missing, Err(LoadError::Read { .. })));
        let empty = [
            "",
            "# nothing\n",
            "v 1 2 3\n",
            "v 0 0 0\nv 1 0 0\nl 1 2\n",
            "\u{1}\n",
        ];
        for text in empty {
            let result = load_text(text, "");
            assert!(matches!(result, Err(LoadError::NoFaces { .. })), "{text:?}");
        }
    }
}

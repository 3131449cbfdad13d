//! The geometry and textures of the scene: a floor, and a built-in model or one from an OBJ file.

use std::collections::BTreeMap;
use std::f32::consts::TAU;
use std::fmt;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::ops::Range;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};

use crate::image::Image;

/// Maximum number of parts, including the floor.
pub(super) const PARTS_MAX: usize = 256;

type Vector = [f32; 3];

/// Position, normal and texture coordinates.
pub(super) type Vertex = [f32; 8];

/// The triangles that have the same texture.
#[derive(Hash)]
pub(super) struct Part {
    pub(super) indices: Range<u32>,
    /// The mip levels of the texture.
    pub(super) levels: Vec<Image>,
    pub(super) casts_shadow: bool,
}

#[derive(Default)]
pub(super) struct Scene {
    pub(super) vertices: Vec<Vertex>,
    pub(super) indices: Vec<u32>,
    pub(super) parts: Vec<Part>,
}

/// Prints a checksum, by which `launch` verifies that all processes have loaded the same files.
impl fmt::Debug for Scene {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut hasher = DefaultHasher::new();
        hasher.write(bytemuck::cast_slice(&self.vertices));
        (&self.indices, &self.parts).hash(&mut hasher);
        write!(f, "Scene({:016x})", hasher.finish())
    }
}

impl Scene {
    /// Builds the scene. `texture` replaces the textures of the model.
    pub(super) fn load(obj: Option<&Path>, texture: Option<&Path>) -> Result<Self> {
        let texture = texture.map(Image::load).transpose()?;
        let mut scene = Self::default();
        match obj {
            Some(path) => (scene.add_obj(path, texture.as_ref()))
                .with_context(|| format!("cannot load the OBJ file {}", path.display()))?,
            None => scene.add_knot(texture),
        }
        scene.fit_model()?;
        scene.add_floor();
        Ok(scene)
    }

    /// Returns the size of the geometry and the textures, in bytes.
    pub(super) fn bytes(&self) -> usize {
        let levels = self.parts.iter().flat_map(|part| &part.levels);
        let textures: usize = levels.map(|level| size_of_val(&*level.pixels)).sum();
        textures + size_of_val(&*self.vertices) + size_of_val(&*self.indices)
    }

    /// Makes a part of the indices that were added since the previous part.
    fn end_part(&mut self, texture: Image, casts_shadow: bool) {
        let start = self.parts.last().map_or(0, |part| part.indices.end);
        self.parts.push(Part {
            indices: start..self.indices.len() as u32,
            levels: std::iter::successors(Some(texture), Image::halve).collect(),
            casts_shadow,
        });
    }

    /// Adds a surface of `columns` by `rows` quads. `vertex` takes two coordinates from 0 to 1.
    fn add_surface(&mut self, columns: u32, rows: u32, vertex: impl Fn(f32, f32) -> Vertex) {
        for row in 0..=rows {
            for column in 0..=columns {
                if row < rows && column < columns {
                    let (this, below) = (self.vertices.len() as u32, columns + 1);
                    let corners = [0, 1, below, 1, below + 1, below];
                    self.indices.extend(corners.map(|corner| this + corner));
                }
                let (u, v) = (column as f32 / columns as f32, row as f32 / rows as f32);
                self.vertices.push(vertex(u, v));
            }
        }
    }

    fn add_floor(&mut self) {
        self.add_surface(1, 1, |u, v| {
            let [x, z] = [u, v].map(|it| 40.0 * it - 20.0);
            [x, 0.0, z, 0.0, 1.0, 0.0, x, z]
        });
        let tiles = [[225, 222, 215, 255], [150, 155, 165, 255]];
        let tile = |x, y| tiles[(x / 32 + y / 32) as usize % 2];
        self.end_part(Image::from_fn(64, 64, tile), false);
    }

    /// Adds a tube around a trefoil knot.
    fn add_knot(&mut self, texture: Option<Image>) {
        let curve = |u: f32| {
            let (t, radius) = (TAU * u, 2.0 + (3.0 * TAU * u).cos());
            [
                radius * (2.0 * t).sin(),
                radius * (2.0 * t).cos(),
                1.2 * (3.0 * t).sin(),
            ]
        };
        self.add_surface(192, 20, |u, v| {
            let tangent = subtract(curve(u + 0.001), curve(u - 0.001));
            let side = normalize(cross(tangent, [0.0, 0.0, 1.0]));
            let up = normalize(cross(side, tangent));
            let (sin, cos) = (TAU * v).sin_cos();
            let [nx, ny, nz] = [0, 1, 2].map(|i| cos * side[i] + sin * up[i]);
            let [x, y, z] = subtract(curve(u), [nx, ny, nz].map(|it| -0.55 * it));
            [x, y, z, nx, ny, nz, 12.0 * u, v]
        });
        let colors = [
            [225, 70, 45, 255],
            [250, 235, 205, 255],
            [25, 115, 150, 255],
            [250, 190, 60, 255],
        ];
        let stripe = |x, y| colors[(x + y) as usize / 32 % 4];
        self.end_part(
            texture.unwrap_or_else(|| Image::from_fn(128, 128, stripe)),
            true,
        );
    }

    fn add_obj(&mut self, path: &Path, texture: Option<&Image>) -> Result<()> {
        let (models, materials) = tobj::load_obj(path, &tobj::GPU_LOAD_OPTIONS)?;
        let materials = match texture {
            Some(_) => Vec::new(),
            None => materials.context("cannot read its materials; pass --texture instead")?,
        };
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for model in models.iter().filter(|it| !it.mesh.indices.is_empty()) {
            let material = model.mesh.material_id.filter(|id| *id < materials.len());
            groups.entry(material).or_default().push(&model.mesh);
        }
        ensure!(!groups.is_empty(), "it has no faces");
        ensure!(
            groups.len() < PARTS_MAX,
            "it has more than {} materials",
            PARTS_MAX - 1
        );
        for (material, meshes) in groups {
            meshes
                .into_iter()
                .try_for_each(|mesh| self.add_mesh(mesh))?;
            let material = material.map(|id| &materials[id]);
            let [r, g, b] = material
                .and_then(|it| it.diffuse)
                .unwrap_or([0.8, 0.5, 0.3]);
            let image = match (texture, material.and_then(|it| it.diffuse_texture.as_ref())) {
                (Some(texture), _) => texture.clone(),
                (None, Some(map)) => Image::load(&path.with_file_name(texture_file(map)))?,
                _ => Image::from_fn(1, 1, |_, _| [r, g, b, 1.0].map(|it| (it * 255.0) as u8)),
            };
            self.end_part(image, true);
        }
        Ok(())
    }

    fn add_mesh(&mut self, mesh: &tobj::Mesh) -> Result<()> {
        let (positions, _) = mesh.positions.as_chunks::<3>();
        let mut normals = mesh.normals.as_chunks().0.to_vec();
        if normals.len() != positions.len() {
            normals = smooth_normals(positions, &mesh.indices);
        }
        let has_uvs = mesh.texcoords.len() == 2 * positions.len();
        let first = self.vertices.len() as u32;
        for (i, (&[x, y, z], [nx, ny, nz])) in positions.iter().zip(normals).enumerate() {
            ensure!((x + y + z).is_finite(), "it has the vertex {x} {y} {z}");
            let [u, v] = if has_uvs {
                mesh.texcoords.as_chunks().0[i]
            } else {
                [x, y]
            };
            self.vertices.push([x, y, z, nx, ny, nz, u, 1.0 - v]);
        }
        self.indices
            .extend(mesh.indices.iter().map(|index| first + index));
        Ok(())
    }

    /// Scales and moves the model so that it floats above the origin and fills the picture.
    fn fit_model(&mut self) -> Result<()> {
        let bound = |fold: fn(f32, f32) -> f32| {
            [0, 1, 2].map(|i| self.vertices.iter().map(|it| it[i]).fold(f32::NAN, fold))
        };
        let (low, high) = (bound(f32::min), bound(f32::max));
        let size = subtract(high, low);
        let scale = (1.75 / size.into_iter().fold(0.0, f32::max)).min(2.5 / dot(size, size).sqrt());
        ensure!(
            scale.is_normal(),
            "the model is a single point, or too large to scale"
        );
        for vertex in &mut self.vertices {
            (0..3).for_each(|i| vertex[i] = (vertex[i] - low[i] - size[i] / 2.0) * scale);
            vertex[1] += 0.95;
        }
        Ok(())
    }
}

/// Returns the file name in the value of a `map_Kd` statement, which may start with options.
fn texture_file(map: &str) -> &str {
    match map.starts_with('-') {
        true => map.split_whitespace().last().unwrap_or(map),
        false => map,
    }
}

/// Averages the normals of the triangles around each vertex.
fn smooth_normals(positions: &[Vector], indices: &[u32]) -> Vec<Vector> {
    let mut normals = vec![[0.0; 3]; positions.len()];
    for triangle in indices.as_chunks::<3>().0 {
        let [a, b, c] = triangle.map(|index| positions[index as usize]);
        let normal = cross(subtract(b, a), subtract(c, a));
        for &index in triangle {
            (0..3).for_each(|i| normals[index as usize][i] += normal[i]);
        }
    }
    normals.into_iter().map(normalize).collect()
}

fn subtract(a: Vector, b: Vector) -> Vector {
    [0, 1, 2].map(|i| a[i] - b[i])
}

fn dot(a: Vector, b: Vector) -> f32 {
    a[0] * b[0] + a[1] * b[1] + a[2] * b[2]
}

fn cross(a: Vector, b: Vector) -> Vector {
    [(1, 2), (2, 0), (0, 1)].map(|(i, j)| a[i] * b[j] - a[j] * b[i])
}

fn normalize(a: Vector) -> Vector {
    let length = dot(a, a).sqrt();
    if length > 0.0 {
        a.map(|it| it / length)
    } else {
        [0.0, 1.0, 0.0]
    }
}

//! The geometry and textures of the scene: a knot above a floor.

use std::f32::consts::TAU;
use std::ops::Range;

use crate::image::Image;

type Vector = [f32; 3];

/// Position, normal and texture coordinates.
pub(super) type Vertex = [f32; 8];

/// The triangles that have the same texture.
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

impl Scene {
    pub(super) fn build() -> Self {
        let mut scene = Self::default();
        scene.add_knot();
        scene.add_floor();
        scene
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
        self.end_part(Image::from_fn(64, tile), false);
    }

    /// Adds a tube around a trefoil knot.
    fn add_knot(&mut self) {
        let curve = |u: f32| {
            let (t, radius) = (TAU * u, 2.0 + (3.0 * TAU * u).cos());
            let (sin, cos) = (2.0 * t).sin_cos();
            [radius * sin, radius * cos, 1.2 * (3.0 * t).sin()]
        };
        self.add_surface(192, 20, |u, v| {
            let tangent = subtract(curve(u + 0.001), curve(u - 0.001));
            let side = normalize(cross(tangent, [0.0, 0.0, 1.0]));
            let up = normalize(cross(side, tangent));
            let (sin, cos) = (TAU * v).sin_cos();
            let [nx, ny, nz] = [0, 1, 2].map(|i| cos * side[i] + sin * up[i]);
            let [x, y, z] = subtract(curve(u), [nx, ny, nz].map(|it| -0.55 * it));
            // Shrink the knot to fill the picture, and lift it above the floor.
            [x / 4.0, y / 4.0 + 0.87, z / 4.0, nx, ny, nz, 12.0 * u, v]
        });
        let colors = [
            [225, 70, 45, 255],
            [250, 235, 205, 255],
            [25, 115, 150, 255],
            [250, 190, 60, 255],
        ];
        let stripe = |x, y| colors[(x + y) as usize / 32 % 4];
        self.end_part(Image::from_fn(128, stripe), true);
    }
}

fn subtract(a: Vector, b: Vector) -> Vector {
    [0, 1, 2].map(|i| a[i] - b[i])
}

fn cross(a: Vector, b: Vector) -> Vector {
    [(1, 2), (2, 0), (0, 1)].map(|(i, j)| a[i] * b[j] - a[j] * b[i])
}

fn normalize(a: Vector) -> Vector {
    let length = a[0].hypot(a[1]).hypot(a[2]);
    a.map(|it| it / length)
}

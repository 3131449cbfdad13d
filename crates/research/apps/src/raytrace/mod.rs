//! A recursive ray tracer (Whitted, *An improved illumination model for shaded display*, CACM 1980)
//! with spheres, triangles, point lights, shadows, reflection and refraction.
//!
//! One station loads or generates the scene. It is then shared as a few read-only slices of plain
//! data:
//!
//! ```text
//! nff, obj, balls ──> SceneBuilder ──build──> Scene ──parts──> SceneParts ──> the heap
//!                     (grows)                 (owned,          (slices)      SharedScene
//!                                              with tree)                        │
//!  png <── Canvas <── pixels <──render_tile── SceneView <──check── SceneParts <──┘
//! ```
//!
//! - [`scene`] defines the plain data types, and `SceneBuilder` assembles them. [`SceneView`] is
//!   a validated scene: rendering it always terminates and never panics, whatever the source of its
//!   bytes.
//! - [`nff`] and [`obj`] parse scene files, and [`balls`] generates the classic benchmark scene.
//! - [`render_tile`] renders a rectangle of the image. Each pixel depends only on the scene, its
//!   position and the options, so tiles can be rendered in any order, on any station, and more than
//!   once.
//! - [`Raytrace`] is the application. It stores the scene in the heap and spawns one task per tile.
//!   With `--model`, a team renders the same image in its shared regions instead.

mod app;
pub mod balls;
mod builder;
mod bvh;
mod camera;
mod cone;
mod intersect;
pub mod nff;
pub mod obj;
mod png;
mod polygon;
mod render;
pub mod scene;
mod shared_scene;
mod team;
mod tile;
mod vector;
mod view;

pub use app::{Options, Raytrace, register};
pub use builder::Scene;
pub use render::{RenderOptions, render_tile};
pub(crate) use team::TeamRaytrace;
pub use tile::{Pixel, Tile};
pub use vector::Vec3;
pub use view::{SceneError, SceneParts, SceneView};

/// An error from loading a scene file.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LoadError {
    /// The file cannot be read.
    #[error("cannot read {file}: {source}")]
    Read {
        /// The path of the file.
        file: String,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// The file has a syntax error.
    #[error("{file}:{line}: expected {expected}, found {found}")]
    Syntax {
        /// The path of the file.
        file: String,
        /// The line number of the error, starting at 1.
        line: usize,
        /// A description of the expected token.
        expected: &'static str,
        /// The token that was found instead.
        found: String,
    },
    /// The file is syntactically correct but describes an invalid object.
    #[error("{file}:{line}: {item}: {rule}")]
    Invalid {
        /// The path of the file.
        file: String,
        /// The line on which the object starts, counted from 1.
        line: usize,
        /// The kind of object.
        item: &'static str,
        /// The violated constraint.
        rule: &'static str,
    },
    /// The file describes an invalid viewpoint.
    #[error("{file}:{line}: {source}")]
    Viewpoint {
        /// The path of the file.
        file: String,
        /// The line on which the viewpoint starts, counted from 1.
        line: usize,
        /// The violated constraint.
        source: SceneError,
    },
    /// A Wavefront OBJ file or one of its material libraries is malformed.
    #[error("{file}:{line}: {source}")]
    Wavefront {
        /// The path of the file.
        file: String,
        /// The line number of the error, starting at 1.
        line: usize,
        /// The parser's error.
        source: tobj::LoadError,
    },
    /// A Wavefront OBJ file contains no faces.
    #[error("{file} contains no faces; is it a Wavefront OBJ file?")]
    NoFaces {
        /// The path of the file.
        file: String,
    },
    /// The file was parsed, but its scene cannot be rendered.
    #[error("{file}: {source}")]
    Scene {
        /// The path of the file.
        file: String,
        /// The violated constraint.
        source: SceneError,
    },
}

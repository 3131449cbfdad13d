//! A recursive ray tracer (Whitted, *An improved illumination model for shaded display*, CACM 1980)
//! with spheres, triangles, point lights, shadows and reflection.
//!
//! One station generates the scene. It is then shared as a few read-only slices of plain data:
//!
//! ```text
//!           balls ──> SceneBuilder ──build──> Scene ──parts──> SceneParts ──> the heap
//!                     (grows)                 (owned,          (slices)      SharedScene
//!                                              with tree)                        │
//!  png <── Canvas <── pixels <──render_tile── SceneView <──check── SceneParts <──┘
//! ```
//!
//! - [`scene`] defines the plain data types, and `SceneBuilder` assembles them. [`SceneView`] is
//!   a validated scene: rendering it always terminates and never panics, whatever the source of its
//!   bytes.
//! - [`balls`] generates the classic benchmark scene.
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
mod intersect;
mod png;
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

//! The team version of the ray tracer. The scene and image are in shared regions, and workers claim
//! tiles from a shared counter.
//!
//! ```text
//!   phase 0   worker 0 copies the scene into the regions
//!   phase 1   each worker repeatedly claims a tile, renders it and stores its pixels
//!   phase 2   worker 0 writes the image file
//! ```

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;

use plurix::team::{Phase, Program, Region, Setup, Worker};
use plurix::{Ptr, Result, Transaction, plain};

use super::app::{report, save};
use super::scene::{Light, Material, Node, SceneHeader, Sphere, Triangle};
use super::tile::{Canvas, tiles};
use super::{Pixel, RenderOptions, Scene, SceneParts, SceneView, Tile, render_tile};
use crate::app::{AppError, Report};
use crate::run_record::Fingerprint;
use crate::team::app::TeamProgram;

/// ID of the team counter that holds the index of the next unclaimed tile.
const NEXT_TILE_COUNTER: u32 = 0;

/// The team program that renders an image.
#[derive(Debug)]
pub(crate) struct TeamRaytrace {
    pub(super) scene: Scene,
    pub(super) options: RenderOptions,
    pub(super) tile: u32,
    pub(super) out: PathBuf,
    /// Fingerprint of the scene and the render options.
    pub(super) fingerprint: Fingerprint,
}

/// The heap record from which each station reconstructs the [`TeamRaytrace`].
#[plain]
pub(crate) struct Settings {
    header: SceneHeader,
    materials: Ptr<[Material]>,
    spheres: Ptr<[Sphere]>,
    triangles: Ptr<[Triangle]>,
    lights: Ptr<[Light]>,
    nodes: Ptr<[Node]>,
    out: Ptr<[u8]>,
    options: RenderOptions,
    tile: u64,
    fingerprint: Fingerprint,
}

/// The shared regions for the scene and the image.
#[plain]
pub(crate) struct Regions {
    materials: Region<Material>,
    spheres: Region<Sphere>,
    triangles: Region<Triangle>,
    lights: Region<Light>,
    nodes: Region<Node>,
    pixels: Region<Pixel>,
}

impl Program for TeamRaytrace {
    type Data = Regions;
    /// The SHA-256 of all pixels.
    type Output = [u8; 32];

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Regions> {
        let camera = self.scene.header.camera;
        Ok(Regions {
            materials: setup.region(self.scene.materials.len())?,
            spheres: setup.region(self.scene.spheres.len())?,
            triangles: setup.region(self.scene.triangles.len())?,
            lights: setup.region(self.scene.lights.len())?,
            nodes: setup.region(self.scene.nodes.len())?,
            pixels: setup.region(camera.width as usize * camera.height as usize)?,
        })
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        regions: &Regions,
        phase: u64,
    ) -> Result<Phase<[u8; 32]>> {
        let is_first = worker.index() == 0;
        match phase {
            0 if is_first => {
                worker.write_from(regions.materials, 0, &self.scene.materials)?;
                worker.write_from(regions.spheres, 0, &self.scene.spheres)?;
                worker.write_from(regions.triangles, 0, &self.scene.triangles)?;
                worker.write_from(regions.lights, 0, &self.scene.lights)?;
                worker.write_from(regions.nodes, 0, &self.scene.nodes)?;
            }
            0 => {}
            1 => self.render(worker, regions)?,
            _ => {
                let mut digest = [0; 32];
                if is_first {
                    digest = self.write(worker, regions.pixels)?;
                }
                return Ok(Phase::Done(worker.broadcast(0, digest)?));
            }
        }
        Ok(Phase::Continue)
    }
}

impl TeamRaytrace {
    /// Claims and renders tiles until none remain.
    fn render(&self, worker: &Worker<'_>, regions: &Regions) -> Result<()> {
        let materials = worker.read(regions.materials, 0..regions.materials.len())?;
        let spheres = worker.read(regions.spheres, 0..regions.spheres.len())?;
        let triangles = worker.read(regions.triangles, 0..regions.triangles.len())?;
        let lights = worker.read(regions.lights, 0..regions.lights.len())?;
        let nodes = worker.read(regions.nodes, 0..regions.nodes.len())?;
        let view = SceneView::check(SceneParts {
            header: &self.scene.header,
            materials: &materials,
            spheres: &spheres,
            triangles: &triangles,
            lights: &lights,
            nodes: &nodes,
        });
        let view = view.map_err(|error| worker.abort(error))?;
        let camera = view.camera();
        let tiles: Vec<Tile> = tiles(camera.width, camera.height, self.tile).collect();
        while let Some(tile) = tiles.get(worker.fetch_add(NEXT_TILE_COUNTER, 1)? as usize) {
            let pixels = render_tile(&view, *tile, self.options);
            let pixels = pixels.map_err(|error| worker.abort(error))?;
            for (row, pixels) in (tile.y..).zip(pixels.chunks_exact(tile.width as usize)) {
                let offset = row as usize * camera.width as usize + tile.x as usize;
                worker.write_from(regions.pixels, offset, pixels)?;
            }
        }
        Ok(())
    }

    /// Writes the image file and returns the SHA-256 of its pixels.
    fn write(&self, worker: &Worker<'_>, pixels: Region<Pixel>) -> Result<[u8; 32]> {
        let camera = self.scene.header.camera;
        let pixels = worker.read(pixels, 0..pixels.len())?;
        let mut canvas = Canvas::new(camera.width, camera.height);
        canvas.pixels.copy_from_slice(&pixels);
        save(&self.out, &canvas).map_err(|error| worker.abort(error))
    }
}

impl TeamProgram for TeamRaytrace {
    const NAME: &'static str = "raytrace.team";
    type Settings = Settings;

    fn identity(&self) -> Vec<u8> {
        self.fingerprint.to_vec()
    }

    fn settings(&self, tx: &mut Transaction<'_>) -> Result<Settings> {
        Ok(Settings {
            header: self.scene.header,
            materials: tx.alloc_slice_from(&self.scene.materials)?,
            spheres: tx.alloc_slice_from(&self.scene.spheres)?,
            triangles: tx.alloc_slice_from(&self.scene.triangles)?,
            lights: tx.alloc_slice_from(&self.scene.lights)?,
            nodes: tx.alloc_slice_from(&self.scene.nodes)?,
            out: tx.alloc_slice_from(self.out.as_os_str().as_bytes())?,
            options: self.options,
            tile: self.tile.into(),
            fingerprint: self.fingerprint,
        })
    }

    fn load(tx: &Transaction<'_>, settings: &Settings) -> Result<Self> {
        Ok(Self {
            scene: Scene {
                header: settings.header,
                materials: tx.get(settings.materials)?.to_vec(),
                spheres: tx.get(settings.spheres)?.to_vec(),
                triangles: tx.get(settings.triangles)?.to_vec(),
                lights: tx.get(settings.lights)?.to_vec(),
                nodes: tx.get(settings.nodes)?.to_vec(),
            },
            options: settings.options,
            tile: settings.tile as u32,
            out: OsStr::from_bytes(tx.get(settings.out)?).into(),
            fingerprint: settings.fingerprint,
        })
    }

    fn phases(&self) -> u64 {
        3
    }

    fn verify_and_report(&self, digest: &[u8; 32], _: bool) -> Result<Report, AppError> {
        Ok(report(&self.out, self.tile, &self.scene.header, *digest))
    }
}

//! The task-based ray tracer. All stations read the scene from the heap, and each tile of the image
//! is one task.
//!
//! ```text
//!  root "raytrace" ─► RenderRecord ─► SharedScene ─► spheres, triangles, nodes, …   (read-only)
//!                        │
//!                        └─► slots: one per tile ─► pixels                       (written once)
//! ```
//!
//! A tile is rendered directly from the heap in a read-only transaction. A second transaction
//! atomically stores the pixels and completes the task. If the station fails in between, another
//! station renders the tile again and gets the same bytes.

use std::path::{Path, PathBuf};

use plurix::task::{Done, Task, TaskContext};
use plurix::team::Consistency;
use plurix::{Ptr, Result, Station, Transaction, plain};
use sha2::{Digest, Sha256};
use zerocopy::IntoBytes;

use super::scene::{Camera, SceneHeader};
use super::shared_scene::SharedScene;
use super::team::TeamRaytrace;
use super::tile::{Canvas, tiles};
use super::{Pixel, RenderOptions, Scene, Tile, balls, png, render_tile};
use crate::app::{App, AppError, Progress, Report};
use crate::atomic_file::{check_writable, write_file};
use crate::run_record::{self, Fingerprint};

/// The name of the heap root that records a run.
const ROOT: &str = "raytrace";
/// Number of tile tasks spawned per transaction.
const SPAWN_BATCH: usize = 256;
/// Default width and height of the generated scene's image, in pixels.
const BALLS_SIDE: u32 = 960;

/// Options of the `raytrace` application.
#[derive(Debug, Clone, PartialEq, Eq, clap::Args)]
#[command(after_help = "Examples:
  plurix demo raytrace --stations 3 --kill 2@1s --out balls.png
  plurix demo raytrace --stations 2 --size 5 --width 640 --height 480 --samples 1 --out small.png
  plurix demo raytrace --stations 2 --model sequential --out balls.png")]
pub struct Options {
    /// Recursion depth of the sphereflake, 0 to 5 (1, 10, 91, 820, 7381 or 66430 spheres)
    #[arg(long, value_name = "N", default_value_t = 4)]
    pub size: u32,
    /// Image width in pixels [default: 960]
    #[arg(long, value_name = "PIXELS")]
    pub width: Option<u32>,
    /// Image height in pixels [default: 960]
    #[arg(long, value_name = "PIXELS")]
    pub height: Option<u32>,
    /// Antialiasing samples per pixel along each axis, 1 to 32
    #[arg(long, value_name = "N", default_value_t = 3)]
    pub samples: u32,
    /// Side length of a tile in pixels
    #[arg(long, value_name = "PIXELS", default_value_t = 32,
          value_parser = clap::value_parser!(u32).range(8..=512))]
    pub tile: u32,
    /// Render with a team that shares the scene and image under this consistency model: weak,
    /// sequential or transactional [default: one task per tile]
    #[arg(long, value_name = "MODEL")]
    pub model: Option<Consistency>,
    /// Output file for the PNG image
    #[arg(long, value_name = "FILE")]
    pub out: PathBuf,
}

impl Options {
    /// Returns the default options with `out` as the output file.
    #[must_use]
    pub fn new(out: impl Into<PathBuf>) -> Self {
        Self {
            size: 4,
            width: None,
            height: None,
            samples: 3,
            tile: 32,
            model: None,
            out: out.into(),
        }
    }
}

/// The `raytrace` application.
#[derive(Debug)]
pub struct Raytrace {
    scene: Scene,
    options: RenderOptions,
    tile: u32,
    out: PathBuf,
}

/// The heap record of a run.
#[plain]
struct RenderRecord {
    fingerprint: Fingerprint,
    scene: SharedScene,
    slots: Ptr<[TileSlot]>,
    options: RenderOptions,
    /// Number of tiles whose task has been spawned. The scene is fully written before this becomes
    /// nonzero.
    spawned: u64,
}

/// The output slot of a tile. Each tile has its own pixel buffer, so that stations do not write to
/// the same page.
#[plain]
struct TileSlot {
    tile: Tile,
    pixels: Ptr<[Pixel]>,
    /// 1 once the pixels have been written.
    is_rendered: u64,
}

/// Registers the tile rendering task with `station`.
pub fn register(station: &mut Station) {
    station.register::<RenderTile>();
}

/// The task that renders one tile.
struct RenderTile;

#[plain]
struct TileArgs {
    record: Ptr<RenderRecord>,
    slot: Ptr<TileSlot>,
}

impl Task for RenderTile {
    const NAME: &'static str = "raytrace.tile";
    type Argument = TileArgs;
    type Output = ();

    fn run(mut work: TaskContext<'_, Self>, args: TileArgs) -> Result<Done<Self>> {
        let (mut slot, pixels) = work.transaction(|tx| {
            let record = tx.get(args.record)?;
            let slot = *tx.get(args.slot)?;
            let scene = record.scene.view(tx)?;
            let pixels = render_tile(&scene, slot.tile, record.options);
            Ok((slot, pixels.map_err(|error| tx.abort(error))?))
        })?;
        slot.is_rendered = 1;
        work.complete(|tx| {
            tx.set_slice(slot.pixels, &pixels)?;
            tx.set(args.slot, slot)
        })
    }
}

impl Raytrace {
    /// Validates `options` and generates the scene.
    pub fn new(options: Options) -> Result<Self, AppError> {
        let render = RenderOptions {
            samples: options.samples,
            ..RenderOptions::default()
        };
        render.validate()?;
        let mut scene = balls::scene(options.size)?;
        let width = options.width.unwrap_or(BALLS_SIDE);
        let height = options.height.unwrap_or(BALLS_SIDE);
        scene.set_resolution(width, height)?;
        check_writable(&options.out)?;
        Ok(Self {
            scene,
            options: render,
            tile: options.tile,
            out: options.out,
        })
    }

    fn fingerprint(&self) -> Fingerprint {
        let parts = self.scene.parts();
        run_record::fingerprint([
            self.options.as_bytes(),
            self.tile.as_bytes(),
            parts.header.as_bytes(),
            parts.materials.as_bytes(),
            parts.spheres.as_bytes(),
            parts.triangles.as_bytes(),
            parts.lights.as_bytes(),
            parts.nodes.as_bytes(),
        ])
    }

    /// Returns a team program that renders the same image.
    pub(crate) fn team_program(&self) -> TeamRaytrace {
        TeamRaytrace {
            scene: self.scene.clone(),
            options: self.options,
            tile: self.tile,
            // The station that writes the file may have a different working directory.
            out: std::path::absolute(&self.out).unwrap_or_else(|_| self.out.clone()),
            fingerprint: self.fingerprint(),
        }
    }

    fn tiles(&self) -> Vec<Tile> {
        let Camera { width, height, .. } = *self.scene.camera();
        tiles(width, height, self.tile).collect()
    }
}

impl App for Raytrace {
    fn root(&self) -> &'static str {
        ROOT
    }

    fn setup(&mut self, station: &mut Station) -> Result<(), AppError> {
        let (parts, tiles) = (self.scene.parts(), self.tiles());
        let fingerprint = self.fingerprint();
        let stored = |record: &RenderRecord| record.fingerprint;
        let (ptr, record) = run_record::open(station, ROOT, fingerprint, stored, |tx| {
            Ok(RenderRecord {
                fingerprint,
                scene: SharedScene::allocate(tx, &parts)?,
                slots: tx.alloc_slice(tiles.len())?,
                options: self.options,
                spawned: 0,
            })
        })?;
        if record.spawned == 0 {
            record.scene.fill(station, &parts)?;
        }
        while station.transaction(|tx| spawn_batch(tx, ptr, &tiles))? {}
        Ok(())
    }

    fn progress(&mut self, station: &mut Station) -> Result<Progress, AppError> {
        run_record::check_failures(station)?;
        Ok(station.transaction(|tx| {
            let slots = tx.get(run_record::find::<RenderRecord>(tx, ROOT)?.slots)?;
            let done = slots.iter().filter(|slot| slot.is_rendered != 0).count() as u64;
            Ok(Progress::new(done, slots.len() as u64, "tiles"))
        })?)
    }

    fn finish(&mut self, station: &mut Station) -> Result<Report, AppError> {
        station.latest()?;
        let camera = self.scene.camera();
        let Some(canvas) = station.transaction(|tx| assemble(tx, camera))? else {
            return Err(AppError::Unfinished(ROOT));
        };
        let digest = save(&self.out, &canvas)?;
        Ok(report(&self.out, self.tile, &self.scene.header, digest))
    }
}

/// Writes `canvas` to the PNG file `path` and returns the SHA-256 of its pixels.
pub(super) fn save(path: &Path, canvas: &Canvas) -> Result<[u8; 32], AppError> {
    write_file(path, |out| png::write(out, canvas).map_err(Into::into))?;
    Ok(Sha256::digest(canvas.pixels.as_flattened()).into())
}

/// Builds the report for a rendered image whose pixels have the SHA-256 `digest`.
pub(super) fn report(out: &Path, tile: u32, header: &SceneHeader, digest: [u8; 32]) -> Report {
    let Camera { width, height, .. } = header.camera;
    let digits = digest.iter().map(|byte| format!("{byte:02x}"));
    Report::default()
        .with("image", out.display().to_string())
        .with("pixels", width as usize * height as usize)
        .with("tiles", tiles(width, height, tile).count())
        .with("spheres", header.spheres)
        .with("triangles", header.triangles)
        .with("sha256", digits.collect::<String>())
}

/// Spawns the tasks for the next batch of tiles. Returns `false` if no tiles were left.
fn spawn_batch(
    tx: &mut Transaction<'_>,
    record: Ptr<RenderRecord>,
    tiles: &[Tile],
) -> Result<bool> {
    let RenderRecord { slots, spawned, .. } = *tx.get(record)?;
    let remaining = tiles.iter().enumerate().skip(spawned as usize);
    let batch = remaining.take(SPAWN_BATCH);
    let spawning = batch.len() as u64;
    for (index, &tile) in batch {
        let slot = run_record::element(slots, index)?;
        let pixels = tx.alloc_slice(tile.pixels())?;
        let empty = TileSlot {
            tile,
            pixels,
            is_rendered: 0,
        };
        tx.set(slot, empty)?;
        tx.spawn::<RenderTile>(TileArgs { record, slot })?;
    }
    tx.get_mut(record)?.spawned += spawning;
    Ok(spawning > 0)
}

/// Assembles the image from its tiles. Returns `None` if a tile has not been rendered yet.
fn assemble(tx: &Transaction<'_>, camera: &Camera) -> Result<Option<Canvas>> {
    let mut canvas = Canvas::new(camera.width, camera.height);
    for slot in tx.get(run_record::find::<RenderRecord>(tx, ROOT)?.slots)? {
        if slot.is_rendered == 0 {
            return Ok(None);
        }
        canvas.put(slot.tile, tx.get(slot.pixels)?);
    }
    Ok(Some(canvas))
}

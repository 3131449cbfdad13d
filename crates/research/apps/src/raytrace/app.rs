//! The task-based ray tracer. All stations read the scene from the heap, and each tile of the image
//! is one task.
//!
//! ```text
//!  root "raytrace" ─► RenderRecord ─► spheres                                       (read-only)
//!                        │
//!                        └─► slots: one per tile ─► pixels                       (written once)
//! ```
//!
//! A tile is rendered directly from the heap in a read-only transaction. A second transaction
//! atomically stores the pixels and completes the task. If the station fails in between, another
//! station renders the tile again and gets the same bytes.

use plurix::task::{Done, Task, TaskContext};
use plurix::{Ptr, Result, Station, Transaction, plain};
use zerocopy::IntoBytes;

use super::Raytrace;
use super::image::{ImageOptions, Pixel, Tile};
use super::render::render_tile;
use super::scene::{Sphere, sphereflake};
use crate::app::{App, AppError, Progress, Report};
use crate::run_record::{self, Fingerprint};

/// The name of the heap root that records a run.
const ROOT: &str = "raytrace";
/// Number of tile tasks spawned per transaction.
const SPAWN_BATCH: usize = 256;

/// The heap record of a run.
#[plain]
struct RenderRecord {
    fingerprint: Fingerprint,
    spheres: Ptr<[Sphere]>,
    slots: Ptr<[TileSlot]>,
    image: ImageOptions,
    /// Number of tiles whose task has been spawned. The scene is fully written before this becomes
    /// nonzero.
    spawned: u32,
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
            let spheres = tx.get(record.spheres)?;
            Ok((slot, render_tile(spheres, &record.image, slot.tile)))
        })?;
        slot.is_rendered = 1;
        work.complete(|tx| {
            tx.set_slice(slot.pixels, &pixels)?;
            tx.set(args.slot, slot)
        })
    }
}

impl App for Raytrace {
    fn root(&self) -> &'static str {
        ROOT
    }

    fn setup(&mut self, station: &mut Station) -> Result<(), AppError> {
        let (spheres, tiles) = (sphereflake(self.image.size), self.image.tiles());
        let fingerprint = run_record::fingerprint([self.image.as_bytes()]);
        let stored = |record: &RenderRecord| record.fingerprint;
        let (ptr, record) = run_record::open(station, ROOT, fingerprint, stored, |tx| {
            Ok(RenderRecord {
                fingerprint,
                spheres: tx.alloc_slice(spheres.len())?,
                slots: tx.alloc_slice(tiles.len())?,
                image: *self.image,
                spawned: 0,
            })
        })?;
        if record.spawned == 0 {
            run_record::fill(station, record.spheres, &spheres)?;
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
        let pixels = station.transaction(|tx| assemble(tx))?;
        let checksum = self.save(&pixels.ok_or(AppError::Unfinished(ROOT))?)?;
        Ok(self.report(checksum))
    }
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
    let spawning = batch.len() as u32;
    for (index, &tile) in batch {
        let slot = run_record::element(slots, index)?;
        let pixels = tx.alloc_slice((tile.width * tile.height) as usize)?;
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
fn assemble(tx: &Transaction<'_>) -> Result<Option<Vec<Pixel>>> {
    let RenderRecord { image, slots, .. } = run_record::find(tx, ROOT)?;
    let mut pixels = vec![[0; 3]; image.pixels()];
    for slot in tx.get(slots)? {
        if slot.is_rendered == 0 {
            return Ok(None);
        }
        for (start, row) in image.rows(slot.tile, tx.get(slot.pixels)?) {
            pixels[start..][..row.len()].copy_from_slice(row);
        }
    }
    Ok(Some(pixels))
}

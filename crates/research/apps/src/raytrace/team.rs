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

use plurix::team::{Phase, Program, Region, Setup, Worker};
use plurix::{Ptr, Result, Transaction, plain};
use zerocopy::IntoBytes;

use super::Raytrace;
use super::image::{ImageOptions, Pixel};
use super::render::render_tile;
use super::scene::{Sphere, sphere_count, sphereflake};
use crate::app::{AppError, Report, Validated};
use crate::team::app::TeamProgram;

/// ID of the team counter that holds the index of the next unclaimed tile.
const NEXT_TILE_COUNTER: u32 = 0;

/// The heap record from which each station reconstructs the [`Raytrace`].
#[plain]
pub(crate) struct Settings {
    out: Ptr<[u8]>,
    image: ImageOptions,
    padding: u32,
}

/// The shared regions for the scene and the image.
#[plain]
pub struct Regions {
    spheres: Region<Sphere>,
    pixels: Region<Pixel>,
}

impl Program for Raytrace {
    type Data = Regions;
    /// The checksum of all pixels.
    type Output = u64;

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Regions> {
        Ok(Regions {
            spheres: setup.region(sphere_count(self.image.size))?,
            pixels: setup.region(self.image.pixels())?,
        })
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        &Regions { spheres, pixels }: &Regions,
        phase: u64,
    ) -> Result<Phase<u64>> {
        let is_first = worker.index() == 0;
        match phase {
            0 if is_first => worker.write_from(spheres, 0, &sphereflake(self.image.size))?,
            0 => {}
            1 => {
                let spheres = worker.read(spheres, 0..spheres.len())?;
                let tiles = self.image.tiles();
                while let Some(&tile) = tiles.get(worker.fetch_add(NEXT_TILE_COUNTER, 1)? as usize)
                {
                    let rendered = render_tile(&spheres, &self.image, tile);
                    for (start, row) in self.image.rows(tile, &rendered) {
                        worker.write_from(pixels, start, row)?;
                    }
                }
            }
            _ => {
                let mut checksum = 0;
                if is_first {
                    let saved = self.save(&worker.read(pixels, 0..pixels.len())?);
                    checksum = saved.map_err(|error| worker.abort(error))?;
                }
                return Ok(Phase::Done(worker.broadcast(0, checksum)?));
            }
        }
        Ok(Phase::Continue)
    }
}

impl TeamProgram for Raytrace {
    const NAME: &'static str = "raytrace.team";
    type Settings = Settings;

    fn identity(&self) -> Vec<u8> {
        self.image.as_bytes().to_vec()
    }

    fn settings(&self, tx: &mut Transaction<'_>) -> Result<Settings> {
        // The station that writes the file may have a different working directory.
        let out = std::path::absolute(&self.out).map_err(|error| tx.abort(error))?;
        Ok(Settings {
            out: tx.alloc_slice_from(out.as_os_str().as_bytes())?,
            image: *self.image,
            padding: 0,
        })
    }

    fn load(tx: &Transaction<'_>, settings: &Settings) -> Result<Self> {
        Ok(Self {
            image: Validated::new(settings.image).map_err(|error| tx.abort(error))?,
            out: OsStr::from_bytes(tx.get(settings.out)?).into(),
        })
    }

    fn phases(&self) -> u64 {
        3
    }

    fn verify_and_report(&self, checksum: &u64, _: bool) -> Result<Report, AppError> {
        Ok(self.report(*checksum))
    }
}

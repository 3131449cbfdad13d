//! A recursive ray tracer (Whitted, *An improved illumination model for shaded display*, CACM 1980)
//! that renders reflective spheres on a floor.
//!
//! One station generates the spheres, and all stations read them from shared memory. Each pixel
//! depends only on the spheres, its position and the options, so the tiles of the image can be
//! rendered in any order, on any station, and more than once.
//!
//! `scene` generates the spheres and intersects rays with them, `render` computes the colors, and
//! `image` divides the image into tiles. `app` spawns one task per tile. With `--model`, `team`
//! renders the same image in a team's shared regions instead.

mod app;
mod image;
mod render;
mod scene;
mod team;
mod vector;

use std::path::PathBuf;

use plurix::team::Consistency;

use crate::app::{AppError, Report, Validated};
use crate::atomic_file::{check_writable, write_file};
use image::Pixel;

pub use app::register;
pub use image::ImageOptions;

/// Options of the `raytrace` application.
#[derive(Debug, Clone, PartialEq, Eq, clap::Args)]
#[command(after_help = "Examples:
  plurix demo raytrace --stations 3 --kill 2@1s --out balls.png
  plurix demo raytrace --stations 2 --size 5 --width 640 --height 480 --samples 1 --out small.png
  plurix demo raytrace --stations 2 --model sequential --out balls.png")]
pub struct Options {
    /// The image to render.
    #[command(flatten)]
    pub image: ImageOptions,
    /// Render with a team that shares the scene and image under this consistency model: weak,
    /// sequential or transactional [default: one task per tile]
    #[arg(long, value_name = "MODEL")]
    pub model: Option<Consistency>,
    /// Output file for the PNG image
    #[arg(long, value_name = "FILE")]
    pub out: PathBuf,
}

/// The `raytrace` application, which runs either as tasks or as a team program.
#[derive(Debug)]
pub struct Raytrace {
    image: Validated<ImageOptions>,
    out: PathBuf,
}

impl Raytrace {
    /// Validates the options, and checks that the file `out` can be written.
    pub fn new(image: ImageOptions, out: PathBuf) -> Result<Self, AppError> {
        let image = Validated::new(image)?;
        check_writable(&out)?;
        Ok(Self { image, out })
    }

    /// Writes the image file and returns the checksum of its pixels.
    fn save(&self, pixels: &[Pixel]) -> Result<u64, AppError> {
        write_file(&self.out, |file| Ok(self.image.write_png(file, pixels)?))?;
        Ok(image::checksum(pixels))
    }

    fn report(&self, checksum: u64) -> Report {
        crate::app::checksum_report(checksum)
            .with("image", self.out.display().to_string())
            .with("pixels", self.image.pixels())
            .with("tiles", self.image.tiles().len())
            .with("spheres", scene::sphere_count(self.image.size))
    }
}

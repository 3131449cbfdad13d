//! The dimensions of the image, its division into tiles, and its PNG encoding.

use std::io::Write;

use plurix::plain;

use crate::app::{InvalidOption, Validate};
use crate::team::checksum;

/// Maximum width and height of an image, in pixels.
const SIDE_MAX: u32 = 1 << 14;

/// The red, green and blue components of one pixel.
pub(super) type Pixel = [u8; 3];

/// The options that determine the image and its tiles.
#[plain]
#[derive(Debug, PartialEq, Eq, clap::Args)]
pub struct ImageOptions {
    /// Recursion depth of the sphereflake, 0 to 5 (1, 10, 91, 820, 7381 or 66430 spheres)
    #[arg(long, value_name = "N", default_value_t = 4)]
    pub size: u32,
    /// Image width in pixels
    #[arg(long, value_name = "PIXELS", default_value_t = 960)]
    pub width: u32,
    /// Image height in pixels
    #[arg(long, value_name = "PIXELS", default_value_t = 960)]
    pub height: u32,
    /// Antialiasing samples per pixel along each axis, 1 to 32
    #[arg(long, value_name = "N", default_value_t = 4)]
    pub samples: u32,
    /// Side length of a tile in pixels
    #[arg(long, value_name = "PIXELS", default_value_t = 32)]
    pub tile: u32,
}

/// A rectangle of the image, in pixels from the top left corner.
#[plain]
pub(super) struct Tile {
    pub(super) x: u32,
    pub(super) y: u32,
    pub(super) width: u32,
    pub(super) height: u32,
}

impl Validate for ImageOptions {
    fn validate(&self) -> Result<(), InvalidOption> {
        InvalidOption::check_range("--size", self.size, 0..=5)?;
        InvalidOption::check_range("--width", self.width, 1..=SIDE_MAX)?;
        InvalidOption::check_range("--height", self.height, 1..=SIDE_MAX)?;
        InvalidOption::check_range("--samples", self.samples, 1..=32)?;
        InvalidOption::check_range("--tile", self.tile, 8..=512)
    }
}

impl ImageOptions {
    /// Returns the number of pixels in the image.
    pub(super) fn pixels(&self) -> usize {
        self.width as usize * self.height as usize
    }

    /// Returns the tiles in row-major order. Those at the right and bottom may be smaller.
    pub(super) fn tiles(&self) -> Vec<Tile> {
        let starts = |side| (0..side).step_by(self.tile as usize);
        let mut tiles = Vec::new();
        for y in starts(self.height) {
            tiles.extend(starts(self.width).map(|x| Tile {
                x,
                y,
                width: self.tile.min(self.width - x),
                height: self.tile.min(self.height - y),
            }));
        }
        tiles
    }

    /// Splits the `pixels` of `tile` into rows, each with its start index in the image.
    pub(super) fn rows<'p>(
        &self,
        tile: Tile,
        pixels: &'p [Pixel],
    ) -> impl Iterator<Item = (usize, &'p [Pixel])> {
        let first = tile.y as usize * self.width as usize + tile.x as usize;
        let starts = (first..).step_by(self.width as usize);
        starts.zip(pixels.chunks_exact(tile.width as usize))
    }

    /// Encodes all `pixels` of the image. The same pixels always produce the same file.
    pub(super) fn write_png(
        &self,
        out: impl Write,
        pixels: &[Pixel],
    ) -> Result<(), png::EncodingError> {
        let mut encoder = png::Encoder::new(out, self.width, self.height);
        encoder.set_color(png::ColorType::Rgb);
        encoder.set_filter(png::Filter::Paeth);
        let mut writer = encoder.write_header()?;
        writer.write_image_data(pixels.as_flattened())?;
        writer.finish()
    }
}

pub(super) fn checksum(pixels: &[Pixel]) -> u64 {
    let word = |&[red, green, blue]: &Pixel| u32::from_be_bytes([0, red, green, blue]).into();
    checksum::of_words(pixels.iter().map(word).enumerate())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::app::parse_options;

    #[test]
    fn tiles_cover_every_pixel_once() {
        for line in ["--width 1 --height 1", "--width 30 --height 17 --tile 8"] {
            let image: ImageOptions = parse_options(line);
            let mut covered = Vec::new();
            for tile in image.tiles() {
                let pixels = vec![[0; 3]; (tile.width * tile.height) as usize];
                let rows = image.rows(tile, &pixels);
                covered.extend(rows.flat_map(|(start, row)| start..start + row.len()));
            }
            covered.sort_unstable();
            assert_eq!(covered, Vec::from_iter(0..image.pixels()), "{line}");
        }
    }

    #[test]
    fn encoding_round_trips() {
        let image: ImageOptions = parse_options("--width 1 --height 2");
        let (pixels, mut file) = ([[1, 2, 3], [250, 251, 252]], Vec::new());
        image.write_png(&mut file, &pixels).unwrap();
        let decoder = png::Decoder::new(std::io::Cursor::new(file));
        let mut bytes = [0; 6];
        let info = decoder.read_info().unwrap().next_frame(&mut bytes).unwrap();
        assert_eq!((info.width, info.height), (1, 2));
        assert_eq!(bytes, pixels.as_flattened());
    }
}

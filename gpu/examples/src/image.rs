//! RGBA images, and their conversion from and to PNG.

use std::fs::File;
use std::io::BufReader;
use std::path::Path;

use anyhow::{Context as _, Result};

/// An image with 8 bits per channel.
#[derive(Debug, Clone, Hash)]
pub struct Image {
    /// Width in pixels.
    pub width: u32,
    /// Height in pixels.
    pub height: u32,
    /// The pixels, row by row from the top.
    pub pixels: Vec<[u8; 4]>,
}

impl Image {
    /// Creates an image from the color of each pixel.
    pub fn from_fn(width: u32, height: u32, color: impl Fn(u32, u32) -> [u8; 4]) -> Self {
        let positions = (0..height).flat_map(|y| (0..width).map(move |x| (x, y)));
        let pixels = positions.map(|(x, y)| color(x, y)).collect();
        Self {
            width,
            height,
            pixels,
        }
    }

    /// Reads a PNG file.
    pub fn load(path: &Path) -> Result<Self> {
        Self::decode(path).with_context(|| format!("cannot read the PNG file {}", path.display()))
    }

    fn decode(path: &Path) -> Result<Self> {
        let mut decoder = png::Decoder::new(BufReader::new(File::open(path)?));
        decoder.set_transformations(png::Transformations::normalize_to_color8());
        let mut reader = decoder.read_info()?;
        // The header can claim any size, and a failed allocation would abort the process.
        let size = reader.output_buffer_size().filter(|it| *it <= 1 << 30);
        let mut bytes = vec![0; size.context("its pixels need more than 1 GiB")?];
        let info = reader.next_frame(&mut bytes)?;
        let samples = info.color_type.samples();
        Ok(Self::from_fn(info.width, info.height, |x, y| {
            let pixel = &bytes[y as usize * info.line_size + x as usize * samples..];
            let channel = |index| pixel[if samples < 3 { 0 } else { index }];
            [channel(0), channel(1), channel(2), u8::MAX]
        }))
    }

    /// Encodes the image as a PNG file.
    pub fn to_png(&self) -> Result<Vec<u8>, png::EncodingError> {
        let mut file = Vec::new();
        let mut encoder = png::Encoder::new(&mut file, self.width, self.height);
        encoder.set_color(png::ColorType::Rgba);
        encoder
            .write_header()?
            .write_image_data(self.pixels.as_flattened())?;
        Ok(file)
    }

    /// Returns the next mip level, or `None` if the image has a single pixel.
    #[must_use]
    pub fn halve(&self) -> Option<Self> {
        let pixel = |x: u32, y: u32| {
            let (x, y) = (x.min(self.width - 1), y.min(self.height - 1));
            self.pixels[y as usize * self.width as usize + x as usize]
        };
        let average = |x, y| {
            let block = [0, 1, 2, 3].map(|i| pixel(2 * x + i % 2, 2 * y + i / 2));
            [0, 1, 2, 3].map(|i| (block.iter().map(|it| u32::from(it[i])).sum::<u32>() / 4) as u8)
        };
        let (width, height) = ((self.width / 2).max(1), (self.height / 2).max(1));
        (self.pixels.len() > 1).then(|| Self::from_fn(width, height, average))
    }
}

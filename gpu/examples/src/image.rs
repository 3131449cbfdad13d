//! RGBA images, their mip levels, and their conversion to PNG.

/// An image with 8 bits per channel.
pub(crate) struct Image {
    pub(crate) width: u32,
    pub(crate) height: u32,
    /// The pixels, row by row from the top.
    pub(crate) pixels: Vec<[u8; 4]>,
}

impl Image {
    /// Creates a square image from the color of each pixel.
    pub(crate) fn from_fn(side: u32, color: impl Fn(u32, u32) -> [u8; 4]) -> Self {
        let positions = (0..side).flat_map(|y| (0..side).map(move |x| (x, y)));
        Self {
            width: side,
            height: side,
            pixels: positions.map(|(x, y)| color(x, y)).collect(),
        }
    }

    /// Encodes the image as a PNG file.
    pub(crate) fn to_png(&self) -> Result<Vec<u8>, png::EncodingError> {
        let mut file = Vec::new();
        let mut encoder = png::Encoder::new(&mut file, self.width, self.height);
        encoder.set_color(png::ColorType::Rgba);
        let pixels = self.pixels.as_flattened();
        encoder.write_header()?.write_image_data(pixels)?;
        Ok(file)
    }

    /// Returns the next mip level of a square image, or `None` if it has a single pixel.
    pub(crate) fn halve(&self) -> Option<Self> {
        let pixel = |x: u32, y: u32| self.pixels[(y * self.width + x) as usize];
        let average = |x, y| {
            let block = [0, 1, 2, 3].map(|i| pixel(2 * x + i % 2, 2 * y + i / 2));
            [0, 1, 2, 3].map(|i| (block.iter().map(|it| u32::from(it[i])).sum::<u32>() / 4) as u8)
        };
        (self.width > 1).then(|| Self::from_fn(self.width / 2, average))
    }
}

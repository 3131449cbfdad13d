//! Tiles, which are the units of work, and the canvas on which they are assembled.

use plurix::plain;

/// The red, green and blue components of one pixel.
pub type Pixel = [u8; 3];

/// A rectangle of the image, in pixels from the top left corner.
#[plain]
#[derive(Debug, PartialEq, Eq)]
pub struct Tile {
    /// Column of the left edge.
    pub x: u32,
    /// Row of the upper edge.
    pub y: u32,
    /// Number of columns.
    pub width: u32,
    /// Number of rows.
    pub height: u32,
}

impl Tile {
    /// Creates a tile whose top left corner is in column `x` and row `y`.
    #[must_use]
    pub fn new(x: u32, y: u32, width: u32, height: u32) -> Self {
        Self {
            x,
            y,
            width,
            height,
        }
    }

    /// Number of pixels in the tile.
    #[must_use]
    pub fn pixels(&self) -> usize {
        self.width as usize * self.height as usize
    }

    /// Clips the tile to an image of the given size.
    pub(super) fn clip(&self, width: u32, height: u32) -> Self {
        let (x, y) = (self.x.min(width), self.y.min(height));
        Self::new(x, y, self.width.min(width - x), self.height.min(height - y))
    }
}

/// Splits an image into tiles of `edge` × `edge` pixels (at least 1), in row-major order. Tiles at
/// the right and bottom may be smaller.
pub(super) fn tiles(width: u32, height: u32, edge: u32) -> impl Iterator<Item = Tile> {
    let edge = edge.max(1);
    let tile = move |column, row| Tile::new(column * edge, row * edge, edge, edge);
    let columns = move |row| (0..width.div_ceil(edge)).map(move |column| tile(column, row));
    let tiles = (0..height.div_ceil(edge)).flat_map(columns);
    tiles.map(move |tile| tile.clip(width, height))
}

/// An image that is assembled from tiles.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Canvas {
    pub(super) width: u32,
    pub(super) height: u32,
    /// All pixels in row-major order, starting at the top left corner.
    pub(super) pixels: Vec<Pixel>,
}

impl Canvas {
    /// Creates a black image.
    pub(super) fn new(width: u32, height: u32) -> Self {
        Self {
            width,
            height,
            pixels: vec![[0; 3]; width as usize * height as usize],
        }
    }

    /// Copies the rendered `pixels` of `tile` into the image. The tile is clipped to the image, as
    /// in [`render_tile`](super::render_tile).
    ///
    /// # Panics
    /// If the number of pixels does not match the clipped tile.
    pub(super) fn put(&mut self, tile: Tile, pixels: &[Pixel]) {
        let tile = tile.clip(self.width, self.height);
        let count = pixels.len();
        assert_eq!(count, tile.pixels(), "pixel count does not match the tile");
        if pixels.is_empty() {
            return;
        }
        for (row, source) in pixels.chunks_exact(tile.width as usize).enumerate() {
            let start = (tile.y as usize + row) * self.width as usize + tile.x as usize;
            self.pixels[start..start + source.len()].copy_from_slice(source);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tiles_cover_every_pixel_once() {
        for (width, height, edge) in [(1, 1, 1), (10, 7, 3), (10, 7, 0), (5, 5, 100), (0, 4, 2)] {
            let mut covered = vec![0; (width * height) as usize];
            for tile in tiles(width, height, edge) {
                for y in tile.y..tile.y + tile.height {
                    for x in tile.x..tile.x + tile.width {
                        covered[(y * width + x) as usize] += 1;
                    }
                }
            }
            let once = vec![1; covered.len()];
            assert_eq!(covered, once, "{width}x{height} by {edge}");
        }
    }
}

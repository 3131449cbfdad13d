//! Copies between the host and the device, in chunks, so that staging memory stays small.
//!
//! Region pages are never mapped into the device, because DMA would bypass write tracking. On the
//! host, a texture is tightly packed: by mip level, then by layer, then by row.

use std::ops::Range;

use crate::device::Device;
use crate::error::{Error, Result};

/// Maximum size of a chunk, in bytes.
const CHUNK_BYTES: usize = 2 << 20;

/// The device memory of a resource.
pub(crate) enum Memory {
    Buffer(wgpu::Buffer),
    Texture(wgpu::Texture),
}

/// Part of a buffer, or consecutive rows of one image of a texture.
struct Chunk<'m> {
    /// Position in the packed contents.
    bytes: Range<usize>,
    /// Size of a row. A buffer's chunk has one row.
    row_bytes: usize,
    place: Place<'m>,
}

enum Place<'m> {
    Buffer(&'m wgpu::Buffer),
    Texture(wgpu::TexelCopyTextureInfo<'m>, wgpu::Extent3d),
}

impl Memory {
    /// Returns whether such a texture can be copied from and to the host.
    pub(crate) fn can_copy(format: wgpu::TextureFormat, sample_count: u32) -> bool {
        let has_blocks = format.block_copy_size(None).is_some();
        has_blocks && !format.is_depth_stencil_format() && sample_count == 1
    }

    /// Returns the size of the packed contents, in bytes.
    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Buffer(buffer) => buffer.size() as usize,
            Self::Texture(texture) => texture_chunks(texture).last().map_or(0, |it| it.bytes.end),
        }
    }

    /// Fails unless `bytes` is an aligned range of a buffer, or all of a texture.
    pub(crate) fn check_range(&self, name: &str, bytes: &Range<usize>) -> Result<()> {
        let (Range { start, end }, len) = (bytes, self.len());
        let reason = match self {
            Self::Buffer(_) if start > end || *end > len || (start | end) % 4 != 0 => {
                format!("range {start}..{end} is not aligned to 4 bytes, or exceeds the size {len}")
            }
            Self::Texture(it) if !Self::can_copy(it.format(), it.sample_count()) => {
                "depth and multisampled textures cannot be copied".to_owned()
            }
            Self::Texture(_) if *bytes != (0..len) => format!("expected {len} bytes, found {end}"),
            _ => return Ok(()),
        };
        Err(Error::invalid(&format!("copy of {name}"), reason))
    }

    fn chunks(&self, bytes: Range<usize>) -> Vec<Chunk<'_>> {
        let buffer = match self {
            Self::Buffer(buffer) => buffer,
            Self::Texture(texture) => return texture_chunks(texture),
        };
        let chunks = bytes.clone().step_by(CHUNK_BYTES).map(|start| {
            let end = bytes.end.min(start + CHUNK_BYTES);
            Chunk {
                bytes: start..end,
                row_bytes: end - start,
                place: Place::Buffer(buffer),
            }
        });
        chunks.collect()
    }

    /// Copies `data` to the device, at byte `offset` of the packed contents.
    pub(crate) fn upload(
        &self,
        device: &Device,
        name: &str,
        offset: usize,
        data: &[u8],
    ) -> Result<()> {
        for chunk in self.chunks(offset..offset + data.len()) {
            let part = &data[chunk.bytes.start - offset..chunk.bytes.end - offset];
            match chunk.place {
                Place::Buffer(it) => device
                    .queue
                    .write_buffer(it, chunk.bytes.start as u64, part),
                Place::Texture(to, size) => {
                    device
                        .queue
                        .write_texture(to, part, layout(chunk.row_bytes), size);
                }
            }
            // The device copies one chunk while the host stages the next.
            if data.len() > CHUNK_BYTES {
                device.wait(name)?;
                device.submit(name, |_| Ok(()))?;
            }
        }
        device.check(name)
    }
}

fn texture_chunks(texture: &wgpu::Texture) -> Vec<Chunk<'_>> {
    let format = texture.format();
    let (block_width, block_height) = format.block_dimensions();
    let block_bytes = format.block_copy_size(None).unwrap_or(1) as usize;
    let (mut chunks, mut start) = (Vec::new(), 0);
    for mip_level in 0..texture.mip_level_count() {
        let size = texture
            .size()
            .mip_level_size(mip_level, texture.dimension());
        let size = size.physical_size(format);
        let row_bytes = (size.width / block_width) as usize * block_bytes;
        let height_max = (CHUNK_BYTES / padded(row_bytes)).max(1) as u32 * block_height;
        for z in 0..size.depth_or_array_layers {
            for y in (0..size.height).step_by(height_max as usize) {
                let height = height_max.min(size.height - y);
                let end = start + (height / block_height) as usize * row_bytes;
                let corner = wgpu::TexelCopyTextureInfo {
                    mip_level,
                    origin: wgpu::Origin3d { x: 0, y, z },
                    ..texture.as_image_copy()
                };
                let extent = wgpu::Extent3d {
                    width: size.width,
                    height,
                    depth_or_array_layers: 1,
                };
                chunks.push(Chunk {
                    bytes: std::mem::replace(&mut start, end)..end,
                    row_bytes,
                    place: Place::Texture(corner, extent),
                });
            }
        }
    }
    chunks
}

/// Returns the distance between two rows in a staging buffer.
fn padded(row_bytes: usize) -> usize {
    row_bytes.next_multiple_of(wgpu::COPY_BYTES_PER_ROW_ALIGNMENT as usize)
}

fn layout(row_bytes: usize) -> wgpu::TexelCopyBufferLayout {
    wgpu::TexelCopyBufferLayout {
        offset: 0,
        bytes_per_row: Some(row_bytes as u32),
        rows_per_image: None,
    }
}

/// Two staging buffers for downloads: the device fills one while the host empties the other.
pub(crate) struct Staging([wgpu::Buffer; 2]);

impl Staging {
    pub(crate) fn new(device: &Device) -> Result<Self> {
        let desc = wgpu::BufferDescriptor {
            label: Some("staging"),
            size: CHUNK_BYTES as u64,
            usage: wgpu::BufferUsages::MAP_READ | wgpu::BufferUsages::COPY_DST,
            mapped_at_creation: false,
        };
        let buffers = [(); 2].map(|()| device.inner.create_buffer(&desc));
        device.check("staging buffers").map(|()| Self(buffers))
    }

    /// Copies `bytes` of the packed contents from the device. `sink` receives the parts in order,
    /// each with its position in the contents.
    pub(crate) fn download(
        &self,
        device: &Device,
        (memory, name): (&Memory, &str),
        bytes: Range<usize>,
        mut sink: impl FnMut(usize, &[u8]) -> Result<()>,
    ) -> Result<()> {
        let chunks = memory.chunks(bytes);
        let request = |index: usize| {
            let chunk = chunks.get(index);
            chunk.map_or(Ok(()), |it| it.request(device, name, &self.0[index % 2]))
        };
        request(0)?;
        for (index, chunk) in chunks.iter().enumerate() {
            let staging = &self.0[index % 2];
            let slice = staging.slice(..chunk.staged_bytes());
            // If mapping fails, `get_mapped_range` fails too.
            slice.map_async(wgpu::MapMode::Read, drop);
            device.wait(name)?;
            let result = request(index + 1).and_then(|()| {
                let staged = slice.get_mapped_range();
                let staged = staged.map_err(|error| Error::invalid(name, error))?;
                chunk.unpack(&staged, &mut sink)
            });
            staging.unmap();
            device.check(name).and(result)?;
        }
        Ok(())
    }
}

impl Chunk<'_> {
    /// Returns the size of the chunk in a staging buffer.
    fn staged_bytes(&self) -> u64 {
        (self.bytes.len() / self.row_bytes * padded(self.row_bytes)) as u64
    }

    /// Submits the copy to `staging`.
    fn request(&self, device: &Device, name: &str, staging: &wgpu::Buffer) -> Result<()> {
        device.submit(name, |encoder| {
            match self.place {
                Place::Buffer(buffer) => {
                    let (start, len) = (self.bytes.start as u64, self.bytes.len() as u64);
                    encoder.copy_buffer_to_buffer(buffer, start, staging, 0, len);
                }
                Place::Texture(from, size) => {
                    let to = wgpu::TexelCopyBufferInfo {
                        buffer: staging,
                        layout: layout(padded(self.row_bytes)),
                    };
                    encoder.copy_texture_to_buffer(from, to, size);
                }
            }
            Ok(())
        })
    }

    /// Passes the `staged` bytes to `sink`, without the padding of the rows.
    fn unpack(
        &self,
        staged: &[u8],
        sink: &mut impl FnMut(usize, &[u8]) -> Result<()>,
    ) -> Result<()> {
        if staged.len() == self.bytes.len() {
            return sink(self.bytes.start, staged);
        }
        let positions = self.bytes.clone().step_by(self.row_bytes);
        let mut rows = positions.zip(staged.chunks(padded(self.row_bytes)));
        rows.try_for_each(|(position, row)| sink(position, &row[..self.row_bytes]))
    }
}

//! Copies between the host and the device, in chunks that fit into any device's buffers.
//!
//! Region pages are never mapped into the device, because DMA would bypass write tracking. On the
//! host, a texture is tightly packed: by mip level, then by layer, then by row.

use std::ops::Range;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

use crate::device::{Device, Submission};
use crate::error::{Error, Result};

/// Maximum size of a chunk, in bytes.
const CHUNK_BYTES: usize = 2 << 20;
/// Time for which a thread waits for a mapping before it polls the device itself.
const POLL_PERIOD: Duration = Duration::from_millis(20);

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
                device.wait(name, None)?;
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

/// Host memory that the device can write: one buffer for each chunk of a download.
#[derive(Default)]
pub(crate) struct Staging(Vec<wgpu::Buffer>);

impl Staging {
    /// Makes each buffer large enough for the corresponding chunk.
    fn reserve(&mut self, device: &Device, name: &str, chunks: &[Chunk<'_>]) -> Result<()> {
        let mut existing = std::mem::take(&mut self.0).into_iter();
        let buffers = chunks.iter().map(Chunk::staged_bytes).map(|size| {
            let reused = existing.next().filter(|buffer| buffer.size() >= size);
            reused.unwrap_or_else(|| {
                device.inner.create_buffer(&wgpu::BufferDescriptor {
                    label: Some("staging"),
                    size,
                    usage: wgpu::BufferUsages::MAP_READ | wgpu::BufferUsages::COPY_DST,
                    mapped_at_creation: false,
                })
            })
        });
        let buffers = buffers.collect();
        device.check(&format!("the staging buffers of {name}"))?;
        self.0 = buffers;
        Ok(())
    }
}

/// A copy from the device that has been queued.
pub(crate) struct Download {
    name: String,
    submission: Submission,
    parts: Vec<Part>,
}

/// A chunk of a [`Download`], in a staging buffer that is being mapped.
struct Part {
    bytes: Range<usize>,
    row_bytes: usize,
    buffer: wgpu::Buffer,
    mapped: Receiver<Result<(), wgpu::BufferAsyncError>>,
}

impl Download {
    /// Queues a copy of `bytes` of the packed contents. `staging` is in use until the result is
    /// finished or dropped.
    pub(crate) fn start(
        device: &Device,
        (memory, name): (&Memory, &str),
        bytes: Range<usize>,
        staging: &mut Staging,
    ) -> Result<Self> {
        let chunks = memory.chunks(bytes);
        staging.reserve(device, name, &chunks)?;
        let pairs = || chunks.iter().zip(&staging.0);
        let submission = device.submit(name, |encoder| {
            pairs().for_each(|(chunk, buffer)| chunk.copy_to(buffer, encoder));
            Ok(())
        })?;
        let download = Self {
            name: name.to_owned(),
            submission,
            parts: pairs().map(|(chunk, buffer)| chunk.map(buffer)).collect(),
        };
        device.check(name).map(|()| download)
    }

    /// Waits for the copy, and passes its data to `sink` as in [`receive`](Self::receive).
    pub(crate) fn finish(
        self,
        device: &Device,
        sink: impl FnMut(usize, &[u8]) -> Result<()>,
    ) -> Result<()> {
        device.wait(&self.name, Some(self.submission))?;
        self.receive(device, sink)
    }

    /// Passes the data to `sink` in order, with its positions in the contents.
    ///
    /// This relies on the worker's next submission to complete the mapping, and polls only if that
    /// takes long. A poll may block behind a submission that waits for a long dispatch.
    pub(crate) fn receive(
        self,
        device: &Device,
        mut sink: impl FnMut(usize, &[u8]) -> Result<()>,
    ) -> Result<()> {
        for part in self.parts {
            part.wait(device, &self.name, self.submission)?;
            let staged = part.buffer.slice(..).get_mapped_range();
            device.check_loss(&self.name)?;
            let staged = staged.map_err(|error| Error::invalid(&self.name, error))?;
            part.unpack(&staged, &mut sink)?;
        }
        Ok(())
    }
}

impl Chunk<'_> {
    /// Returns the size of the chunk in a staging buffer.
    fn staged_bytes(&self) -> u64 {
        (self.bytes.len() / self.row_bytes * padded(self.row_bytes)) as u64
    }

    fn copy_to(&self, buffer: &wgpu::Buffer, encoder: &mut wgpu::CommandEncoder) {
        match self.place {
            Place::Buffer(from) => {
                let (start, len) = (self.bytes.start as u64, self.bytes.len() as u64);
                encoder.copy_buffer_to_buffer(from, start, buffer, 0, len);
            }
            Place::Texture(from, size) => {
                let layout = layout(padded(self.row_bytes));
                let to = wgpu::TexelCopyBufferInfo { buffer, layout };
                encoder.copy_texture_to_buffer(from, to, size);
            }
        }
    }

    /// Starts to map `buffer`, to which this chunk is being copied.
    fn map(&self, buffer: &wgpu::Buffer) -> Part {
        let (sender, mapped) = channel();
        // The receiver is gone if the download has been dropped.
        buffer.map_async(wgpu::MapMode::Read, .., move |it| drop(sender.send(it)));
        Part {
            bytes: self.bytes.clone(),
            row_bytes: self.row_bytes,
            buffer: buffer.clone(),
            mapped,
        }
    }
}

impl Part {
    /// Waits until the buffer is mapped, which any thread that uses the device may do.
    fn wait(&self, device: &Device, name: &str, submission: Submission) -> Result<()> {
        loop {
            match self.mapped.recv_timeout(POLL_PERIOD) {
                Ok(Ok(())) => return Ok(()),
                Err(RecvTimeoutError::Timeout) => device.wait(name, Some(submission))?,
                Ok(Err(_)) | Err(RecvTimeoutError::Disconnected) => break,
            }
        }
        device.check_loss(name)?;
        let reason = "its staging buffer cannot be mapped";
        Err(Error::invalid(&format!("copy of {name}"), reason))
    }

    /// Passes the `staged` bytes to `sink`, without the padding of the rows.
    fn unpack(
        &self,
        staged: &[u8],
        sink: &mut impl FnMut(usize, &[u8]) -> Result<()>,
    ) -> Result<()> {
        let stride = padded(self.row_bytes);
        if stride == self.row_bytes {
            return sink(self.bytes.start, &staged[..self.bytes.len()]);
        }
        let positions = self.bytes.clone().step_by(self.row_bytes);
        let mut rows = positions.zip(staged.chunks(stride));
        rows.try_for_each(|(position, row)| sink(position, &row[..self.row_bytes]))
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        self.buffer.unmap();
    }
}

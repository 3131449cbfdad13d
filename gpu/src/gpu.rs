//! [`Gpu`]: the device and queue of a worker, as a phase uses them.

use std::ops::Range;
use std::sync::MutexGuard;

use plurix::Plain;
use plurix::team::Worker;

use crate::command::CommandEncoder;
use crate::descriptor::{
    BindGroup, Binding, Buffer, ComputePipeline, Descriptor, Id, Pipeline, RenderPipeline,
    RenderPipelineDescriptor, Sampler, ShaderModule, Strategy, Texture, TextureView,
};
use crate::error::{Error, Result};
use crate::state::{DeviceState, Statistics};
use crate::store::Entry;

/// A worker's GPU. Its methods correspond to those of [`wgpu::Device`] and [`wgpu::Queue`], but
/// return handles that survive a recovery, and errors instead of panicking.
///
/// Objects live until the program ends, so create them once, with
/// [`get_or_create`](Self::get_or_create). Buffers and textures are initially zero, and always have
/// the usages `COPY_SRC` and `COPY_DST`.
pub struct Gpu<'w, 't> {
    worker: &'w Worker<'t>,
    state: MutexGuard<'w, DeviceState>,
}

impl<'w, 't> Gpu<'w, 't> {
    /// Borrows the GPU that [`Store::restore`](crate::Store::restore) has opened for `worker`. Drop
    /// it before a barrier.
    pub fn of(worker: &'w Worker<'t>) -> Result<Self> {
        let mut state = worker.external::<DeviceState>()?;
        state.cleared.clear();
        Ok(Self { worker, state })
    }

    /// Calls `create` the first time, and stores its result, usually a struct of handles. Later
    /// calls return that result, also after a recovery.
    ///
    /// # Errors
    /// The error of `create`; [`Error::Invalid`] if an earlier call had another type `T`.
    pub fn get_or_create<T: Plain>(
        &mut self,
        create: impl FnOnce(&mut Self) -> Result<T>,
    ) -> Result<T> {
        let (name, layout) = (std::any::type_name::<T>(), <T as Plain>::LAYOUT.0);
        if let Some((stored_layout, bytes)) = &self.state.root {
            let value = T::read_from_bytes(bytes).ok();
            let reason = "get_or_create was first called with another type; use a single struct";
            let value = value.filter(|_| *stored_layout == layout);
            return value.ok_or_else(|| Error::invalid(name, reason));
        }
        let value = create(self)?;
        let entry = Entry::Root(layout, value.as_bytes().to_vec());
        self.state.partition.append(self.worker, name, &entry, 0)?;
        self.state.root = Some((layout, value.as_bytes().to_vec()));
        Ok(value)
    }

    fn create(&mut self, label: wgpu::Label<'_>, desc: Descriptor) -> Result<Id> {
        self.state.create(self.worker, label, desc)
    }

    /// Creates a buffer. Its size must be a multiple of 4, and it cannot be mapped.
    pub fn create_buffer(
        &mut self,
        desc: &wgpu::BufferDescriptor<'_>,
        strategy: Strategy,
    ) -> Result<Buffer> {
        let (size, usage) = (desc.size, desc.usage);
        let stored = Descriptor::Buffer {
            size,
            usage,
            strategy,
        };
        let mapping = wgpu::BufferUsages::MAP_READ | wgpu::BufferUsages::MAP_WRITE;
        if desc.mapped_at_creation || usage.intersects(mapping) {
            let reason = "it cannot be mapped; use Gpu::write_buffer and Gpu::read_buffer";
            return Err(Error::invalid(&stored.name(desc.label), reason));
        }
        self.create(desc.label, stored).map(Buffer)
    }

    /// Creates a buffer with the given contents, whose size must be a multiple of 4.
    pub fn create_buffer_init(
        &mut self,
        desc: &wgpu::util::BufferInitDescriptor<'_>,
        strategy: Strategy,
    ) -> Result<Buffer> {
        let empty = wgpu::BufferDescriptor {
            label: desc.label,
            size: desc.contents.len() as u64,
            usage: desc.usage,
            mapped_at_creation: false,
        };
        let buffer = self.create_buffer(&empty, strategy)?;
        self.write_buffer(buffer, 0, desc.contents).map(|()| buffer)
    }

    /// Creates a texture with a color format and one sample per texel.
    pub fn create_texture(
        &mut self,
        desc: &wgpu::TextureDescriptor<'_>,
        strategy: Strategy,
    ) -> Result<Texture> {
        self.create_image(desc, Some(strategy))
    }

    /// Creates a render target or depth buffer whose contents are never saved. A render pass must
    /// clear it, or resolve to it, before any other use through the same `Gpu` value.
    pub fn create_attachment(&mut self, desc: &wgpu::TextureDescriptor<'_>) -> Result<Texture> {
        self.create_image(desc, None)
    }

    fn create_image(
        &mut self,
        desc: &wgpu::TextureDescriptor<'_>,
        strategy: Option<Strategy>,
    ) -> Result<Texture> {
        let stored = desc.map_label_and_view_formats(|_| (), |formats| formats.to_vec());
        let stored = Descriptor::Texture(stored, strategy);
        self.create(desc.label, stored).map(Texture)
    }

    /// Creates a view of a texture or attachment.
    pub fn create_view(
        &mut self,
        texture: Texture,
        desc: &wgpu::TextureViewDescriptor<'_>,
    ) -> Result<TextureView> {
        let stored = Descriptor::TextureView(texture.0, desc.map_label(|_| ()));
        self.create(desc.label, stored).map(TextureView)
    }

    /// Creates a sampler.
    pub fn create_sampler(&mut self, desc: &wgpu::SamplerDescriptor<'_>) -> Result<Sampler> {
        let stored = Descriptor::Sampler(desc.map_label(|_| ()));
        self.create(desc.label, stored).map(Sampler)
    }

    /// Compiles WGSL, such as the result of [`wgpu::include_wgsl!`]. A pass is assumed to write
    /// every resource that it binds to a variable with `write` or `read_write` access.
    pub fn create_shader_module(
        &mut self,
        desc: wgpu::ShaderModuleDescriptor<'_>,
    ) -> Result<ShaderModule> {
        let wgpu::ShaderSource::Wgsl(source) = desc.source else {
            return Err(Error::invalid("shader", "only WGSL is supported"));
        };
        let stored = Descriptor::ShaderModule(source.into_owned());
        self.create(desc.label, stored).map(ShaderModule)
    }

    /// Creates a compute pipeline, with a layout that is derived from the shader.
    pub fn create_compute_pipeline(
        &mut self,
        module: ShaderModule,
        entry_point: &str,
    ) -> Result<ComputePipeline> {
        let stored = Descriptor::ComputePipeline {
            module: module.0,
            entry_point: entry_point.to_owned(),
        };
        self.create(Some(entry_point), stored).map(ComputePipeline)
    }

    /// Creates a render pipeline.
    pub fn create_render_pipeline(
        &mut self,
        desc: &RenderPipelineDescriptor<'_>,
    ) -> Result<RenderPipeline> {
        let stored = Descriptor::RenderPipeline(desc.into());
        self.create(Some(desc.vertex), stored).map(RenderPipeline)
    }

    /// Creates the bind group for `@group(index)` of `pipeline`. Each entry has the number of a
    /// `@binding` and its object.
    pub fn create_bind_group(
        &mut self,
        pipeline: impl Into<Pipeline>,
        index: u32,
        entries: &[(u32, Binding)],
    ) -> Result<BindGroup> {
        let stored = Descriptor::BindGroup {
            pipeline: pipeline.into().0,
            index,
            entries: entries.iter().map(|it| (it.0, it.1.id())).collect(),
        };
        self.create(None, stored).map(BindGroup)
    }

    /// Writes `data` to a buffer before the next submission. Offset and length are multiples of 4.
    pub fn write_buffer(&mut self, buffer: Buffer, offset: u64, data: &[u8]) -> Result<()> {
        self.state
            .write(self.worker, buffer.0, offset as usize, data)
    }

    /// Replaces the contents of a texture before the next submission. `data` has all mip levels,
    /// each with all its layers, without padding.
    pub fn write_texture(&mut self, texture: Texture, data: &[u8]) -> Result<()> {
        self.state.write(self.worker, texture.0, 0, data)
    }

    /// Waits for the submitted commands, and returns `bytes` of a buffer. Both bounds are multiples
    /// of 4.
    pub fn read_buffer(&mut self, buffer: Buffer, bytes: Range<u64>) -> Result<Vec<u8>> {
        let bytes = bytes.start as usize..bytes.end as usize;
        self.state.read(self.worker, buffer.0, bytes)
    }

    /// Waits for the submitted commands, and returns the contents of a texture or attachment in the
    /// layout of [`write_texture`](Self::write_texture).
    pub fn read_texture(&mut self, texture: Texture) -> Result<Vec<u8>> {
        let len = self.state.objects.resource(texture.0)?.memory.len();
        self.state.read(self.worker, texture.0, 0..len)
    }

    /// Starts the recorded commands. If one is invalid, none of them has an effect.
    pub fn submit(&mut self, encoder: CommandEncoder) -> Result<()> {
        self.state.submit(self.worker, &encoder.0)
    }

    /// Waits until the device has finished the submitted commands.
    pub fn wait(&self) -> Result<()> {
        self.state.device.wait("commands", None)
    }

    /// Returns the wgpu device, for its limits and features. Objects that are created directly on
    /// it do not survive a recovery.
    #[must_use]
    pub fn device(&self) -> &wgpu::Device {
        &self.state.device.inner
    }

    /// Returns the costs of fault tolerance since this worker started or last rolled back.
    #[must_use]
    pub fn statistics(&self) -> Statistics {
        let statistics = self.state.statistics.clone();
        Statistics {
            stored_bytes: self.state.partition.written_bytes + statistics.deferred_bytes,
            ..statistics
        }
    }
}

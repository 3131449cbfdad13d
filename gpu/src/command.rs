//! Command encoding. Commands are recorded as data, so that they can be journaled and replayed.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::descriptor::{BindGroup, Buffer, ComputePipeline, Id, RenderPipeline, TextureView};
use crate::error::Result;
use crate::objects::{Access, Objects};

/// Records commands for [`Gpu::submit`](crate::Gpu::submit), like a [`wgpu::CommandEncoder`].
/// Errors are reported when the commands are submitted.
#[derive(Debug, Default)]
pub struct CommandEncoder(pub(crate) Vec<Command>);

/// The attachments of a render pass.
#[derive(Debug, Clone, Copy)]
pub struct RenderPassDescriptor<'a> {
    /// The color attachments, in the order of the pipeline's targets.
    pub color_attachments: &'a [ColorAttachment],
    /// The depth attachment, if there is one.
    pub depth_attachment: Option<DepthAttachment>,
}

/// Like [`wgpu::RenderPassColorAttachment`].
#[derive(Debug, Clone, Copy)]
pub struct ColorAttachment {
    /// The view to render to.
    pub view: TextureView,
    /// The view that receives the resolved result of multisampling.
    pub resolve_target: Option<TextureView>,
    /// What happens to the contents at the start and the end of the pass.
    pub ops: wgpu::Operations<wgpu::Color>,
}

/// Like [`wgpu::RenderPassDepthStencilAttachment`], without a stencil buffer.
#[derive(Debug, Clone, Copy)]
pub struct DepthAttachment {
    /// The view of the depth buffer.
    pub view: TextureView,
    /// What happens to the contents at the start and the end of the pass.
    pub ops: wgpu::Operations<f32>,
}

impl CommandEncoder {
    /// Creates an empty encoder.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Copies `size` bytes between two buffers. Offsets and size are multiples of 4.
    pub fn copy_buffer_to_buffer(
        &mut self,
        source: Buffer,
        source_offset: u64,
        destination: Buffer,
        destination_offset: u64,
        size: u64,
    ) {
        let (from, to) = (
            (source.0, source_offset),
            (destination.0, destination_offset),
        );
        self.0.push(Command::Copy { from, to, size });
    }

    /// Begins a compute pass.
    pub fn begin_compute_pass(&mut self) -> ComputePass<'_> {
        ComputePass(self.begin_pass(None))
    }

    /// Begins a render pass.
    pub fn begin_render_pass(&mut self, desc: &RenderPassDescriptor<'_>) -> RenderPass<'_> {
        let color = |it: &ColorAttachment| (it.view.0, it.resolve_target.map(|to| to.0), it.ops);
        RenderPass(self.begin_pass(Some(Attachments {
            colors: desc.color_attachments.iter().map(color).collect(),
            depth: desc.depth_attachment.map(|it| (it.view.0, it.ops)),
        })))
    }

    fn begin_pass(&mut self, attachments: Option<Attachments>) -> &mut Vec<PassCommand> {
        self.0.push(Command::Pass(attachments, Vec::new()));
        match self.0.last_mut() {
            Some(Command::Pass(_, commands)) => commands,
            _ => unreachable!("a pass was just added"),
        }
    }
}

/// Records a compute pass, like a [`wgpu::ComputePass`].
#[derive(Debug)]
pub struct ComputePass<'a>(&'a mut Vec<PassCommand>);

impl ComputePass<'_> {
    /// Sets the pipeline of the following dispatches.
    pub fn set_pipeline(&mut self, pipeline: ComputePipeline) {
        self.0.push(PassCommand::Pipeline(pipeline.0));
    }

    /// Sets the bind group for `@group(index)`.
    pub fn set_bind_group(&mut self, index: u32, group: BindGroup) {
        self.0.push(PassCommand::BindGroup(index, group.0));
    }

    /// Runs a grid of workgroups.
    pub fn dispatch_workgroups(&mut self, x: u32, y: u32, z: u32) {
        self.0.push(PassCommand::Dispatch([x, y, z]));
    }
}

/// Records a render pass, like a [`wgpu::RenderPass`].
#[derive(Debug)]
pub struct RenderPass<'a>(&'a mut Vec<PassCommand>);

impl RenderPass<'_> {
    /// Sets the pipeline of the following draws.
    pub fn set_pipeline(&mut self, pipeline: RenderPipeline) {
        self.0.push(PassCommand::Pipeline(pipeline.0));
    }

    /// Sets the bind group for `@group(index)`.
    pub fn set_bind_group(&mut self, index: u32, group: BindGroup) {
        self.0.push(PassCommand::BindGroup(index, group.0));
    }

    /// Assigns an entire buffer to a vertex buffer slot.
    pub fn set_vertex_buffer(&mut self, slot: u32, buffer: Buffer) {
        self.0.push(PassCommand::VertexBuffer(slot, buffer.0));
    }

    /// Sets the index buffer.
    pub fn set_index_buffer(&mut self, buffer: Buffer, format: wgpu::IndexFormat) {
        self.0.push(PassCommand::IndexBuffer(buffer.0, format));
    }

    /// Draws primitives from the vertex buffers.
    pub fn draw(&mut self, vertices: Range<u32>, instances: Range<u32>) {
        self.0.push(PassCommand::Draw(vertices, instances));
    }

    /// Draws primitives through the index buffer.
    pub fn draw_indexed(&mut self, indices: Range<u32>, base_vertex: i32, instances: Range<u32>) {
        let draw = PassCommand::DrawIndexed(indices, base_vertex, instances);
        self.0.push(draw);
    }
}

/// The unit of journaling.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    /// A copy between two pairs of buffer and offset.
    Copy {
        from: (Id, u64),
        to: (Id, u64),
        size: u64,
    },
    /// A render pass, or a compute pass if it has no attachments.
    Pass(Option<Attachments>, Vec<PassCommand>),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Attachments {
    /// The view, the resolve target and the operations of each color attachment.
    colors: Vec<(Id, Option<Id>, wgpu::Operations<wgpu::Color>)>,
    depth: Option<(Id, wgpu::Operations<f32>)>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum PassCommand {
    Pipeline(Id),
    BindGroup(u32, Id),
    VertexBuffer(u32, Id),
    IndexBuffer(Id, wgpu::IndexFormat),
    Dispatch([u32; 3]),
    Draw(Range<u32>, Range<u32>),
    DrawIndexed(Range<u32>, i32, Range<u32>),
}

impl Command {
    /// Returns the buffers and textures that the command may access.
    pub(crate) fn accesses(&self, objects: &Objects) -> Result<Vec<(Id, Access)>> {
        let (attachments, commands) = match self {
            Self::Copy { from, to, .. } => {
                return Ok(vec![(from.0, Access::Read), (to.0, Access::Write)]);
            }
            Self::Pass(attachments, commands) => (attachments, commands),
        };
        let mut accesses = Vec::new();
        for (view, access) in attachments.iter().flat_map(Attachments::accesses) {
            accesses.push((objects.view(view)?.texture, access));
        }
        for command in commands {
            match *command {
                PassCommand::BindGroup(_, id) => accesses.extend(&objects.group(id)?.accesses),
                PassCommand::VertexBuffer(_, id) | PassCommand::IndexBuffer(id, _) => {
                    accesses.push((id, Access::Read));
                }
                _ => {}
            }
        }
        Ok(accesses)
    }

    /// Appends the command to `encoder`.
    pub(crate) fn encode(
        &self,
        objects: &Objects,
        encoder: &mut wgpu::CommandEncoder,
    ) -> Result<()> {
        match self {
            Self::Copy { from, to, size } => {
                let (source, target) = (objects.buffer(from.0)?, objects.buffer(to.0)?);
                encoder.copy_buffer_to_buffer(source, from.1, target, to.1, *size);
                Ok(())
            }
            Self::Pass(None, commands) => {
                let mut pass = encoder.begin_compute_pass(&Default::default());
                (commands.iter()).try_for_each(|it| it.encode_compute(objects, &mut pass))
            }
            Self::Pass(Some(attachments), commands) => {
                let mut pass = attachments.begin_pass(objects, encoder)?;
                (commands.iter()).try_for_each(|it| it.encode_render(objects, &mut pass))
            }
        }
    }
}

impl Attachments {
    /// Returns each view with the way in which the pass accesses it.
    fn accesses(&self) -> Vec<(Id, Access)> {
        fn access<T>(ops: wgpu::Operations<T>) -> Access {
            match ops.load {
                wgpu::LoadOp::Load => Access::Write,
                _ => Access::Clear,
            }
        }
        let mut views = Vec::from_iter(self.depth.map(|(view, ops)| (view, access(ops))));
        for &(view, resolve_target, ops) in &self.colors {
            views.push((view, access(ops)));
            views.extend(resolve_target.map(|view| (view, Access::Clear)));
        }
        views
    }

    fn begin_pass<'e>(
        &self,
        objects: &Objects,
        encoder: &'e mut wgpu::CommandEncoder,
    ) -> Result<wgpu::RenderPass<'e>> {
        let view = |id| objects.view(id).map(|view| &view.inner);
        let mut colors = Vec::new();
        for &(id, resolve_target, ops) in &self.colors {
            colors.push(Some(wgpu::RenderPassColorAttachment {
                view: view(id)?,
                depth_slice: None,
                resolve_target: resolve_target.map(view).transpose()?,
                ops,
            }));
        }
        let depth = self.depth.map(|(id, ops)| {
            view(id).map(|view| wgpu::RenderPassDepthStencilAttachment {
                view,
                depth_ops: Some(ops),
                stencil_ops: None,
            })
        });
        Ok(encoder.begin_render_pass(&wgpu::RenderPassDescriptor {
            color_attachments: &colors,
            depth_stencil_attachment: depth.transpose()?,
            ..Default::default()
        }))
    }
}

impl PassCommand {
    fn encode_compute(&self, objects: &Objects, pass: &mut wgpu::ComputePass<'_>) -> Result<()> {
        match *self {
            Self::Pipeline(id) => pass.set_pipeline(objects.compute_pipeline(id)?),
            Self::BindGroup(index, id) => {
                pass.set_bind_group(index, &objects.group(id)?.inner, &[])
            }
            Self::Dispatch([x, y, z]) => pass.dispatch_workgroups(x, y, z),
            _ => unreachable!("a ComputePass does not record {self:?}"),
        }
        Ok(())
    }

    fn encode_render(&self, objects: &Objects, pass: &mut wgpu::RenderPass<'_>) -> Result<()> {
        let slice = |id| objects.buffer(id).map(|buffer| buffer.slice(..));
        match *self {
            Self::Pipeline(id) => pass.set_pipeline(objects.render_pipeline(id)?),
            Self::BindGroup(index, id) => {
                pass.set_bind_group(index, &objects.group(id)?.inner, &[])
            }
            Self::VertexBuffer(slot, id) => pass.set_vertex_buffer(slot, slice(id)?),
            Self::IndexBuffer(id, format) => pass.set_index_buffer(slice(id)?, format),
            Self::Draw(ref vertices, ref instances) => {
                pass.draw(vertices.clone(), instances.clone())
            }
            Self::DrawIndexed(ref indices, base_vertex, ref instances) => {
                pass.draw_indexed(indices.clone(), base_vertex, instances.clone());
            }
            Self::Dispatch(_) => unreachable!("a RenderPass does not record {self:?}"),
        }
        Ok(())
    }
}

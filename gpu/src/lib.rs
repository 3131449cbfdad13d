//! GPU buffers and textures that survive failures, for [Plurix teams](plurix::team) that use
//! [`wgpu`] on Vulkan.
//!
//! Each worker has its own device, and its own part of a [`Store`] in the heap. The store holds the
//! descriptors of the worker's objects and, depending on their [`Strategy`], the contents of its
//! buffers and textures. After the loss of a process, a host or a device, the team rolls back and
//! each worker recreates its objects under the same handles.
//!
//! Start with [`Gpu`]. The user guide's chapter "Use a GPU" has a complete program, and compares
//! the strategies.

mod command;
mod descriptor;
mod device;
mod error;
mod gpu;
mod journal;
mod objects;
mod read_back;
mod state;
mod store;
#[cfg(test)]
mod tests;
mod transfer;

pub use command::{
    ColorAttachment, CommandEncoder, ComputePass, DepthAttachment, RenderPass, RenderPassDescriptor,
};
pub use descriptor::{
    BindGroup, Binding, Buffer, ComputePipeline, Pipeline, RenderPipeline,
    RenderPipelineDescriptor, Sampler, ShaderModule, Strategy, Texture, TextureView,
};
pub use error::{Error, Result};
pub use gpu::Gpu;
pub use state::{DeviceState, Statistics};
pub use store::{Store, StoreOptions};
pub use wgpu;

/// Runs the guide's example as a documentation test.
#[cfg(doctest)]
#[doc = include_str!("../../docs/guide/how-to/gpu.md")]
mod guide {}

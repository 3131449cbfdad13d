//! Handles of GPU objects, and the descriptors from which the objects are recreated.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The number of an object among those of its worker, in order of creation. Zero is invalid.
pub(crate) type Id = u32;

macro_rules! handles {
    ($($name:ident),*) => {$(
        #[doc = concat!("The handle of a [`wgpu::", stringify!($name), "`].")]
        ///
        /// It is plain data that stays valid after a recovery, but only for the worker that created
        /// the object. The default value refers to no object.
        #[plurix::plain]
        #[derive(Debug, Default, PartialEq, Eq)]
        pub struct $name(pub(crate) Id);
    )*};
}

handles!(Buffer, Texture, TextureView, Sampler, ShaderModule);
handles!(ComputePipeline, RenderPipeline, BindGroup);

/// How the contents of a buffer or texture survive a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Strategy {
    /// The heap has the master copy, which is uploaded on first use. Only the host may write the
    /// resource. For textures, meshes and uniforms.
    Reupload,
    /// Each checkpoint copies the resource from the device if it may have changed. For state that
    /// the device computes.
    ReadBack,
    /// Checkpoints save the commands and uploads that wrote the resource, and copy it only
    /// [occasionally](crate::StoreOptions::read_back_interval). Recovery replays the commands,
    /// which must be deterministic. For large state with small commands.
    ///
    /// A replay needs the original inputs, so give this strategy to every input that changes, such
    /// as a uniform buffer. If another input changes, the next checkpoint reads everything back.
    Journal,
}

impl Strategy {
    /// All strategies.
    pub const ALL: [Self; 3] = [Self::Reupload, Self::ReadBack, Self::Journal];
}

impl fmt::Display for Strategy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Reupload => "re-upload",
            Self::ReadBack => "read-back",
            Self::Journal => "journal",
        })
    }
}

impl FromStr for Strategy {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let found = Self::ALL.into_iter().find(|it| it.to_string() == text);
        found.ok_or("expected re-upload, read-back or journal")
    }
}

/// The object in one entry of a bind group.
#[derive(Debug, Clone, Copy)]
pub enum Binding {
    /// An entire buffer.
    Buffer(Buffer),
    /// A sampled or storage texture.
    TextureView(TextureView),
    /// A sampler.
    Sampler(Sampler),
}

impl Binding {
    pub(crate) fn id(self) -> Id {
        let (Self::Buffer(Buffer(id))
        | Self::TextureView(TextureView(id))
        | Self::Sampler(Sampler(id))) = self;
        id
    }
}

/// The handle of a compute or render pipeline.
#[derive(Debug, Clone, Copy)]
pub struct Pipeline(pub(crate) Id);

impl From<ComputePipeline> for Pipeline {
    fn from(pipeline: ComputePipeline) -> Self {
        Self(pipeline.0)
    }
}

impl From<RenderPipeline> for Pipeline {
    fn from(pipeline: RenderPipeline) -> Self {
        Self(pipeline.0)
    }
}

/// Like [`wgpu::RenderPipelineDescriptor`], with both stages in one module and a layout that is
/// derived from the shader.
#[derive(Debug, Clone)]
pub struct RenderPipelineDescriptor<'a> {
    /// The module with the vertex and the fragment shader.
    pub module: ShaderModule,
    /// Entry point of the vertex shader.
    pub vertex: &'a str,
    /// The layouts of the vertex buffers, by slot.
    pub buffers: &'a [wgpu::VertexBufferLayout<'a>],
    /// Entry point of the fragment shader, if there is one.
    pub fragment: Option<&'a str>,
    /// The formats and blend modes of the color attachments.
    pub targets: &'a [wgpu::ColorTargetState],
    /// Primitive assembly and rasterization.
    pub primitive: wgpu::PrimitiveState,
    /// The depth test, if there is one.
    pub depth_stencil: Option<wgpu::DepthStencilState>,
    /// Multisampling.
    pub multisample: wgpu::MultisampleState,
}

/// The stored form of a [`RenderPipelineDescriptor`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RenderState {
    pub(crate) module: Id,
    pub(crate) vertex: String,
    pub(crate) buffers: Vec<(u64, wgpu::VertexStepMode, Vec<wgpu::VertexAttribute>)>,
    pub(crate) fragment: Option<String>,
    pub(crate) targets: Vec<Option<wgpu::ColorTargetState>>,
    pub(crate) primitive: wgpu::PrimitiveState,
    pub(crate) depth_stencil: Option<wgpu::DepthStencilState>,
    pub(crate) multisample: wgpu::MultisampleState,
}

impl From<&RenderPipelineDescriptor<'_>> for RenderState {
    fn from(desc: &RenderPipelineDescriptor<'_>) -> Self {
        let layouts = desc.buffers.iter();
        let buffers = layouts.map(|it| (it.array_stride, it.step_mode, it.attributes.to_vec()));
        Self {
            module: desc.module.0,
            vertex: desc.vertex.to_owned(),
            buffers: buffers.collect(),
            fragment: desc.fragment.map(str::to_owned),
            targets: desc.targets.iter().cloned().map(Some).collect(),
            primitive: desc.primitive,
            depth_stencil: desc.depth_stencil.clone(),
            multisample: desc.multisample,
        }
    }
}

/// Everything that is needed to create an object, except for its label.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Descriptor {
    Buffer {
        size: u64,
        usage: wgpu::BufferUsages,
        strategy: Strategy,
    },
    /// A texture, or an attachment if it has no strategy.
    Texture(
        wgpu_types::TextureDescriptor<(), Vec<wgpu::TextureFormat>>,
        Option<Strategy>,
    ),
    TextureView(Id, wgpu_types::TextureViewDescriptor<()>),
    Sampler(wgpu_types::SamplerDescriptor<()>),
    /// WGSL source code.
    ShaderModule(String),
    ComputePipeline {
        module: Id,
        entry_point: String,
    },
    RenderPipeline(RenderState),
    BindGroup {
        pipeline: Id,
        index: u32,
        entries: Vec<(u32, Id)>,
    },
}

impl Descriptor {
    /// Returns the name of an object in error messages, such as `buffer 'grid'`.
    pub(crate) fn name(&self, label: wgpu::Label<'_>) -> String {
        let kind = match self {
            Self::Buffer { .. } => "buffer",
            Self::Texture(_, Some(_)) => "texture",
            Self::Texture(_, None) => "attachment",
            Self::TextureView(..) => "texture view",
            Self::Sampler(_) => "sampler",
            Self::ShaderModule(_) => "shader",
            Self::ComputePipeline { .. } | Self::RenderPipeline(_) => "pipeline",
            Self::BindGroup { .. } => "bind group",
        };
        label.map_or_else(|| kind.to_owned(), |label| format!("{kind} '{label}'"))
    }
}

//! The table of a worker's wgpu objects, and their creation from descriptors.

use std::ops::Range;

use wgpu::naga;

use crate::descriptor::{Descriptor, Id, RenderState, Strategy};
use crate::device::Device;
use crate::error::{Error, Result};
use crate::transfer::{Memory, Staging};

/// How a command may access a buffer or texture.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    /// The command may read and write any part.
    Write,
    /// A render pass replaces the contents of a view without reading them.
    Clear,
}

/// A buffer or texture.
pub(crate) struct Resource {
    pub(crate) name: String,
    pub(crate) memory: Memory,
    /// `None` for an attachment, whose contents are not saved.
    pub(crate) strategy: Option<Strategy>,
    /// Where the store has the contents.
    pub(crate) contents: Range<usize>,
    /// Set if the contents must be uploaded from the store before the next use.
    pub(crate) needs_upload: bool,
    /// Set if the device may have newer contents than the store.
    pub(crate) is_dirty: bool,
    /// The target of read-backs. It is empty until the first one.
    pub(crate) staging: Staging,
}

pub(crate) struct View {
    pub(crate) inner: wgpu::TextureView,
    pub(crate) texture: Id,
}

pub(crate) struct Group {
    pub(crate) inner: wgpu::BindGroup,
    pub(crate) accesses: Vec<(Id, Access)>,
}

/// The bindings that a shader declares as writable.
type Writable = Vec<naga::ResourceBinding>;

pub(crate) enum Object {
    Resource(Resource),
    View(View),
    Sampler(wgpu::Sampler),
    Shader(wgpu::ShaderModule, Writable),
    /// A pipeline and its shader.
    ComputePipeline(wgpu::ComputePipeline, Id),
    RenderPipeline(wgpu::RenderPipeline, Id),
    Group(Group),
}

/// A worker's objects, in order of creation.
#[derive(Default)]
pub(crate) struct Objects(Vec<Object>);

fn invalid_handle(id: Id) -> Error {
    let reason = "this worker has not created such an object";
    Error::invalid(&format!("handle {id}"), reason)
}

/// Defines methods that look up an object of one kind.
macro_rules! getters {
    ($($name:ident -> $type:ty: $pattern:pat => $value:expr;)*) => {$(
        pub(crate) fn $name(&self, id: Id) -> Result<$type> {
            match self.get(id)? {
                $pattern => Ok($value),
                _ => Err(invalid_handle(id)),
            }
        }
    )*};
}

impl Objects {
    getters! {
        resource -> &Resource: Object::Resource(it) => it;
        buffer -> &wgpu::Buffer: Object::Resource(Resource { memory: Memory::Buffer(it), .. }) => it;
        texture -> &wgpu::Texture:
            Object::Resource(Resource { memory: Memory::Texture(it), .. }) => it;
        view -> &View: Object::View(it) => it;
        shader -> (&wgpu::ShaderModule, &Writable): Object::Shader(it, writable) => (it, writable);
        compute_pipeline -> &wgpu::ComputePipeline: Object::ComputePipeline(it, _) => it;
        render_pipeline -> &wgpu::RenderPipeline: Object::RenderPipeline(it, _) => it;
        group -> &Group: Object::Group(it) => it;
    }

    fn get(&self, id: Id) -> Result<&Object> {
        let object = self.0.get((id as usize).wrapping_sub(1));
        object.ok_or_else(|| invalid_handle(id))
    }

    pub(crate) fn resource_mut(&mut self, id: Id) -> Result<&mut Resource> {
        match self.0.get_mut((id as usize).wrapping_sub(1)) {
            Some(Object::Resource(resource)) => Ok(resource),
            _ => Err(invalid_handle(id)),
        }
    }

    pub(crate) fn resources_mut(&mut self) -> impl Iterator<Item = &mut Resource> {
        self.0.iter_mut().filter_map(|object| match object {
            Object::Resource(resource) => Some(resource),
            _ => None,
        })
    }

    pub(crate) fn push(&mut self, object: Object) -> Id {
        self.0.push(object);
        self.0.len() as Id
    }

    /// Creates an object, without adding it to the table.
    pub(crate) fn create(&self, device: &Device, name: &str, desc: &Descriptor) -> Result<Object> {
        let (inner, label) = (&device.inner, Some(name));
        let object = match desc {
            &Descriptor::Buffer {
                size,
                usage,
                strategy,
            } => resource(
                name,
                create_buffer(device, name, size, usage)?,
                Some(strategy),
            ),
            Descriptor::Texture(desc, strategy) => {
                let desc = desc.map_label_and_view_formats(|()| label, Vec::as_slice);
                resource(
                    name,
                    create_texture(device, name, desc, *strategy)?,
                    *strategy,
                )
            }
            Descriptor::TextureView(texture, desc) => Object::View(View {
                inner: (self.texture(*texture)?).create_view(&desc.map_label(|()| label)),
                texture: *texture,
            }),
            Descriptor::Sampler(desc) => {
                Object::Sampler(inner.create_sampler(&desc.map_label(|()| label)))
            }
            Descriptor::ShaderModule(source) => create_shader(device, name, source)?,
            Descriptor::ComputePipeline {
                module,
                entry_point,
            } => {
                let pipeline = inner.create_compute_pipeline(&wgpu::ComputePipelineDescriptor {
                    label,
                    layout: None,
                    module: self.shader(*module)?.0,
                    entry_point: Some(entry_point),
                    compilation_options: Default::default(),
                    cache: None,
                });
                Object::ComputePipeline(pipeline, *module)
            }
            Descriptor::RenderPipeline(state) => {
                self.create_render_pipeline(device, name, state)?
            }
            Descriptor::BindGroup {
                pipeline,
                index,
                entries,
            } => self.create_group(device, name, (*pipeline, *index), entries)?,
        };
        device.check(name).map(|()| object)
    }

    fn create_render_pipeline(
        &self,
        device: &Device,
        name: &str,
        state: &RenderState,
    ) -> Result<Object> {
        let (module, _) = self.shader(state.module)?;
        let buffers = state.buffers.iter().map(|(stride, step_mode, attributes)| {
            Some(wgpu::VertexBufferLayout {
                array_stride: *stride,
                step_mode: *step_mode,
                attributes,
            })
        });
        let desc = wgpu::RenderPipelineDescriptor {
            label: Some(name),
            layout: None,
            vertex: wgpu::VertexState {
                module,
                entry_point: Some(&state.vertex),
                compilation_options: Default::default(),
                buffers: &buffers.collect::<Vec<_>>(),
            },
            fragment: state.fragment.as_deref().map(|entry| wgpu::FragmentState {
                module,
                entry_point: Some(entry),
                compilation_options: Default::default(),
                targets: &state.targets,
            }),
            primitive: state.primitive,
            depth_stencil: state.depth_stencil.clone(),
            multisample: state.multisample,
            multiview_mask: None,
            cache: None,
        };
        let pipeline = device.inner.create_render_pipeline(&desc);
        Ok(Object::RenderPipeline(pipeline, state.module))
    }

    fn create_group(
        &self,
        device: &Device,
        name: &str,
        (pipeline, group): (Id, u32),
        bindings: &[(u32, Id)],
    ) -> Result<Object> {
        let (layout, shader) = match self.get(pipeline)? {
            Object::ComputePipeline(it, shader) => (it.get_bind_group_layout(group), *shader),
            Object::RenderPipeline(it, shader) => (it.get_bind_group_layout(group), *shader),
            _ => return Err(invalid_handle(pipeline)),
        };
        let (_, writable) = self.shader(shader)?;
        let (mut entries, mut accesses) = (Vec::new(), Vec::new());
        for &(binding, id) in bindings {
            let (resource, accessed) = match self.get(id)? {
                Object::Sampler(it) => (wgpu::BindingResource::Sampler(it), None),
                Object::View(it) => (
                    wgpu::BindingResource::TextureView(&it.inner),
                    Some(it.texture),
                ),
                _ => (self.buffer(id)?.as_entire_binding(), Some(id)),
            };
            let is_writable = writable.contains(&naga::ResourceBinding { group, binding });
            let access = if is_writable {
                Access::Write
            } else {
                Access::Read
            };
            accesses.extend(accessed.map(|id| (id, access)));
            entries.push(wgpu::BindGroupEntry { binding, resource });
        }
        let inner = device.inner.create_bind_group(&wgpu::BindGroupDescriptor {
            label: Some(name),
            layout: &layout,
            entries: &entries,
        });
        Ok(Object::Group(Group { inner, accesses }))
    }
}

fn resource(name: &str, memory: Memory, strategy: Option<Strategy>) -> Object {
    Object::Resource(Resource {
        name: name.to_owned(),
        memory,
        strategy,
        contents: 0..0,
        needs_upload: false,
        is_dirty: false,
        staging: Staging::default(),
    })
}

/// Fails if `$requested` exceeds the field `$limit` of the device's limits.
macro_rules! check_limit {
    ($device:expr, $name:expr, $requested:expr, $limit:ident) => {{
        let (requested, allowed) = (u64::from($requested), u64::from($device.limits.$limit));
        if requested > allowed {
            return Err(Error::LimitExceeded {
                object: $name.to_owned(),
                limit: stringify!($limit),
                requested,
                allowed,
            });
        }
    }};
}

fn create_buffer(
    device: &Device,
    name: &str,
    size: u64,
    usage: wgpu::BufferUsages,
) -> Result<Memory> {
    use wgpu::BufferUsages as Usages;
    check_limit!(device, name, size, max_buffer_size);
    // A binding always covers the entire buffer.
    if usage.contains(Usages::STORAGE) {
        check_limit!(device, name, size, max_storage_buffer_binding_size);
    }
    if usage.contains(Usages::UNIFORM) {
        check_limit!(device, name, size, max_uniform_buffer_binding_size);
    }
    if size == 0 || !size.is_multiple_of(wgpu::COPY_BUFFER_ALIGNMENT) {
        let reason = format!("its size {size} is not a positive multiple of 4");
        return Err(Error::invalid(name, reason));
    }
    Ok(Memory::Buffer(device.inner.create_buffer(
        &wgpu::BufferDescriptor {
            label: Some(name),
            size,
            usage: usage | Usages::COPY_SRC | Usages::COPY_DST,
            mapped_at_creation: false,
        },
    )))
}

fn create_texture(
    device: &Device,
    name: &str,
    mut desc: wgpu::TextureDescriptor<'_>,
    strategy: Option<Strategy>,
) -> Result<Memory> {
    let (side, depth) = (
        desc.size.width.max(desc.size.height),
        desc.size.depth_or_array_layers,
    );
    match desc.dimension {
        wgpu::TextureDimension::D1 => check_limit!(device, name, side, max_texture_dimension_1d),
        wgpu::TextureDimension::D2 => {
            check_limit!(device, name, side, max_texture_dimension_2d);
            check_limit!(device, name, depth, max_texture_array_layers);
        }
        wgpu::TextureDimension::D3 => {
            check_limit!(device, name, side.max(depth), max_texture_dimension_3d);
        }
    }
    if Memory::can_copy(desc.format, desc.sample_count) {
        desc.usage |= wgpu::TextureUsages::COPY_SRC | wgpu::TextureUsages::COPY_DST;
    } else if strategy.is_some() {
        let reason = "depth and multisampled textures cannot be saved; use Gpu::create_attachment";
        return Err(Error::invalid(name, reason));
    }
    // Clearing one view must define the entire attachment.
    if strategy.is_none() && (depth > 1 || desc.mip_level_count > 1) {
        return Err(Error::invalid(name, "expected one layer and one mip level"));
    }
    Ok(Memory::Texture(device.inner.create_texture(&desc)))
}

fn create_shader(device: &Device, name: &str, source: &str) -> Result<Object> {
    let parsed = naga::front::wgsl::parse_str(source);
    let parsed =
        parsed.map_err(|error| Error::invalid(name, error.emit_to_string(source).trim_end()))?;
    let is_writable =
        |global: &&naga::GlobalVariable| match (global.space, &parsed.types[global.ty].inner) {
            (naga::AddressSpace::Storage { access }, _)
            | (
                _,
                &naga::TypeInner::Image {
                    class: naga::ImageClass::Storage { access, .. },
                    ..
                },
            ) => access != naga::StorageAccess::LOAD,
            _ => false,
        };
    let globals = parsed.global_variables.iter().map(|(_, global)| global);
    let writable = globals.filter(is_writable).filter_map(|it| it.binding);
    let (label, source) = (Some(name), wgpu::ShaderSource::Wgsl(source.into()));
    let desc = wgpu::ShaderModuleDescriptor { label, source };
    let module = device.inner.create_shader_module(desc);
    Ok(Object::Shader(module, writable.collect()))
}

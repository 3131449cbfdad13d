//! The workload for re-upload: each phase draws a frame from 256 MiB of constant textures.

use plurix::team::{Phase, Program, Registry, Setup, Worker};
use plurix_gpu::wgpu::{self, TextureFormat, TextureUsages};
use plurix_gpu::{
    BindGroup, Binding, ColorAttachment, CommandEncoder, Gpu, RenderPassDescriptor, RenderPipeline,
    RenderPipelineDescriptor, Store, StoreOptions, Strategy, TextureView,
};

pub(crate) const BYTES: usize = 256 << 20;
pub(crate) const FORMAT: TextureFormat = TextureFormat::Rgba8Uint;
pub(crate) const LAYERS: wgpu::TextureDescriptor<'_> =
    texture(2048, 16, TextureUsages::TEXTURE_BINDING);
pub(crate) const TARGET: wgpu::TextureDescriptor<'_> =
    texture(512, 1, TextureUsages::RENDER_ATTACHMENT);

const fn texture(side: u32, layers: u32, usage: TextureUsages) -> wgpu::TextureDescriptor<'static> {
    wgpu::TextureDescriptor {
        label: None,
        size: wgpu::Extent3d {
            width: side,
            height: side,
            depth_or_array_layers: layers,
        },
        mip_level_count: 1,
        sample_count: 1,
        dimension: wgpu::TextureDimension::D2,
        format: FORMAT,
        usage,
        view_formats: &[],
        texture_binding_view_dimension: None,
    }
}

#[derive(Debug)]
pub(crate) struct Textures;

#[plurix::plain]
struct Objects(RenderPipeline, BindGroup, TextureView);

impl Program for Textures {
    type Data = Store;
    type Output = ();

    fn setup(&self, setup: &mut Setup<'_, '_>) -> plurix::Result<Store> {
        Store::new(setup, &StoreOptions::new(BYTES))
    }

    fn restore(&self, worker: &Worker<'_>, store: &Store) -> plurix::Result<Registry> {
        Ok(Registry::new().with(store.restore(worker)?))
    }

    fn phase(&self, worker: &mut Worker<'_>, _: &Store, _: u64) -> plurix::Result<Phase<()>> {
        let mut gpu = Gpu::of(worker)?;
        let Objects(pipeline, group, view) = gpu.get_or_create(create_objects)?;
        let mut encoder = CommandEncoder::new();
        let mut pass = encoder.begin_render_pass(&RenderPassDescriptor {
            color_attachments: &[ColorAttachment {
                view,
                resolve_target: None,
                ops: Default::default(),
            }],
            depth_attachment: None,
        });
        pass.set_pipeline(pipeline);
        pass.set_bind_group(0, group);
        pass.draw(0..3, 0..1);
        gpu.submit(encoder)?;
        gpu.wait()?;
        Ok(Phase::Continue)
    }
}

fn create_objects(gpu: &mut Gpu<'_, '_>) -> plurix_gpu::Result<Objects> {
    let module = gpu.create_shader_module(wgpu::include_wgsl!("textures.wgsl"))?;
    let pipeline = gpu.create_render_pipeline(&RenderPipelineDescriptor {
        module,
        vertex: "cover",
        buffers: &[],
        fragment: Some("blend"),
        targets: &[FORMAT.into()],
        primitive: Default::default(),
        depth_stencil: None,
        multisample: Default::default(),
    })?;
    let layers = gpu.create_texture(&LAYERS, Strategy::Reupload)?;
    gpu.write_texture(layers, &texels())?;
    let layers = gpu.create_view(layers, &Default::default())?;
    let group = gpu.create_bind_group(pipeline, 0, &[(0, Binding::TextureView(layers))])?;
    let target = gpu.create_attachment(&TARGET)?;
    let view = gpu.create_view(target, &Default::default())?;
    Ok(Objects(pipeline, group, view))
}

/// Returns incompressible contents for the textures.
pub(crate) fn texels() -> Vec<u8> {
    let word = |i: u64| {
        i.wrapping_mul(0x9e37_79b9_7f4a_7c15)
            .rotate_left(29)
            .wrapping_mul(i | 1)
    };
    Vec::from_iter((0..1 << 17).flat_map(|i| word(i).to_le_bytes())).repeat(BYTES >> 20)
}

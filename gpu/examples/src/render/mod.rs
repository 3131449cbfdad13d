//! A textured, animated scene. In each phase, every worker renders one frame.
//!
//! The frames are collected in a region, so that those of a lost host are not lost with its disk.

mod scene;

use std::f32::consts::TAU;
use std::path::PathBuf;

use anyhow::Context as _;
use bytemuck::cast_slice;
use plurix::team::{Finished, Phase, Program, Region, Registry, Setup, Worker};
use plurix_gpu::wgpu::{self, BufferUsages, TextureFormat, TextureUsages};
use plurix_gpu::{
    BindGroup, Binding, Buffer, ColorAttachment, CommandEncoder, DepthAttachment, Gpu,
    RenderPassDescriptor, RenderPipeline, RenderPipelineDescriptor, Store, StoreOptions, Strategy,
    Texture, TextureView,
};

use crate::image::Image;
use scene::{PARTS_MAX, Part, Scene, Vertex};

const COLOR_FORMAT: TextureFormat = TextureFormat::Rgba8UnormSrgb;
const DEPTH_FORMAT: TextureFormat = TextureFormat::Depth32Float;
const SAMPLES: u32 = 4;
const SKY: wgpu::Color = wgpu::Color {
    r: 0.55,
    g: 0.7,
    b: 0.9,
    a: 1.0,
};

/// Renders one orbit of a camera around a model, and writes the frames as PNG files.
#[derive(Debug, clap::Parser)]
#[command(name = "gpu-render")]
pub struct Arguments {
    /// Directory for the frames.
    #[arg(long)]
    out: PathBuf,
    /// Number of frames.
    #[arg(long, default_value_t = 120, value_parser = clap::value_parser!(u32).range(1..=99_999))]
    frames: u32,
    /// Width of a frame, in pixels.
    #[arg(long, default_value_t = 640, value_parser = clap::value_parser!(u32).range(1..=1 << 16))]
    width: u32,
    /// Height of a frame, in pixels.
    #[arg(long, default_value_t = 400, value_parser = clap::value_parser!(u32).range(1..=1 << 16))]
    height: u32,
    /// Render this Wavefront OBJ file, whose textures must be PNG files, instead of a knot.
    #[arg(long)]
    obj: Option<PathBuf>,
    /// Use this PNG file as the texture of the entire model.
    #[arg(long)]
    texture: Option<PathBuf>,
    /// How the scene survives a failure: re-upload, read-back or journal.
    #[arg(long, default_value_t = Strategy::Reupload)]
    strategy: Strategy,
}

/// The program.
#[derive(Debug)]
pub struct Render {
    args: Arguments,
    scene: Scene,
}

/// The data that the workers share.
#[plurix::plain]
pub struct Data {
    store: Store,
    /// One slot for the PNG file of each frame. Pages that are never written cost nothing.
    files: Region<u8>,
    /// The length of each file.
    lengths: Region<usize>,
}

/// The GPU objects of one worker.
#[plurix::plain]
struct Objects {
    pipeline: RenderPipeline,
    camera: Buffer,
    vertices: Buffer,
    indices: Buffer,
    /// The bind group of each part of the scene.
    groups: [BindGroup; PARTS_MAX],
    frame: Texture,
    frame_view: TextureView,
    multisampled_view: TextureView,
    depth_view: TextureView,
}

impl Program for Render {
    type Data = Data;
    type Output = ();

    fn setup(&self, setup: &mut Setup<'_, '_>) -> plurix::Result<Data> {
        let frames = self.args.frames as usize;
        Ok(Data {
            store: Store::new(setup, &StoreOptions::new(self.scene.bytes()))?,
            files: setup.region(frames * self.slot_bytes())?,
            lengths: setup.region(frames)?,
        })
    }

    fn restore(&self, worker: &Worker<'_>, data: &Data) -> plurix::Result<Registry> {
        Ok(Registry::new().with(data.store.restore(worker)?))
    }

    fn phase(&self, worker: &mut Worker<'_>, data: &Data, phase: u64) -> plurix::Result<Phase<()>> {
        let first = phase as usize * worker.count();
        let (frame, frames) = (first + worker.index(), self.args.frames as usize);
        if frame < frames {
            let image = self.draw(&mut Gpu::of(worker)?, frame)?;
            let file = image.to_png().map_err(|error| worker.abort(error))?;
            assert!(
                file.len() <= self.slot_bytes(),
                "frame {frame} exceeds its slot"
            );
            worker.write_from(data.files, frame * self.slot_bytes(), &file)?;
            worker.write_from(data.lengths, frame, &[file.len()])?;
        }
        let is_last = first + worker.count() >= frames;
        Ok(if is_last {
            Phase::Done(())
        } else {
            Phase::Continue
        })
    }
}

impl Render {
    /// Loads the scene, and creates the output directory.
    pub fn new(args: Arguments) -> anyhow::Result<Self> {
        let scene = Scene::load(args.obj.as_deref(), args.texture.as_deref())?;
        let created = std::fs::create_dir_all(&args.out);
        created.with_context(|| format!("cannot create the directory {}", args.out.display()))?;
        Ok(Self { args, scene })
    }

    /// Returns an upper bound of the size of a frame's PNG file.
    fn slot_bytes(&self) -> usize {
        5 * (self.args.width as usize + 1) * self.args.height as usize + 4096
    }

    fn draw(&self, gpu: &mut Gpu<'_, '_>, frame: usize) -> plurix_gpu::Result<Image> {
        let objects = gpu.get_or_create(|gpu| self.create_objects(gpu))?;
        let (width, height) = (self.args.width, self.args.height);
        let angle = TAU * frame as f32 / self.args.frames as f32;
        gpu.write_buffer(
            objects.camera,
            0,
            cast_slice(&[angle, width as f32 / height as f32]),
        )?;

        let mut encoder = CommandEncoder::new();
        let mut pass = encoder.begin_render_pass(&RenderPassDescriptor {
            color_attachments: &[ColorAttachment {
                view: objects.multisampled_view,
                resolve_target: Some(objects.frame_view),
                ops: clear(SKY),
            }],
            depth_attachment: Some(DepthAttachment {
                view: objects.depth_view,
                ops: clear(1.0),
            }),
        });
        pass.set_pipeline(objects.pipeline);
        pass.set_vertex_buffer(0, objects.vertices);
        pass.set_index_buffer(objects.indices, wgpu::IndexFormat::Uint32);
        for (part, group) in self.scene.parts.iter().zip(objects.groups) {
            pass.set_bind_group(0, group);
            pass.draw_indexed(part.indices.clone(), 0, 0..1 + u32::from(part.casts_shadow));
        }
        gpu.submit(encoder)?;
        let pixels = gpu.read_texture(objects.frame)?.as_chunks().0.to_vec();
        Ok(Image {
            width,
            height,
            pixels,
        })
    }

    fn create_objects(&self, gpu: &mut Gpu<'_, '_>) -> plurix_gpu::Result<Objects> {
        let (scene, strategy) = (&self.scene, self.args.strategy);
        let mut buffer = |label, contents, usage| {
            let label = Some(label);
            gpu.create_buffer_init(
                &wgpu::util::BufferInitDescriptor {
                    label,
                    contents,
                    usage,
                },
                strategy,
            )
        };
        let camera = buffer("camera", &[0; 8], BufferUsages::UNIFORM)?;
        let vertices = buffer(
            "vertices",
            cast_slice(&scene.vertices),
            BufferUsages::VERTEX,
        )?;
        let indices = buffer("indices", cast_slice(&scene.indices), BufferUsages::INDEX)?;
        let pipeline = create_pipeline(gpu)?;
        let sampler = gpu.create_sampler(&wgpu::SamplerDescriptor {
            address_mode_u: wgpu::AddressMode::Repeat,
            address_mode_v: wgpu::AddressMode::Repeat,
            mag_filter: wgpu::FilterMode::Linear,
            min_filter: wgpu::FilterMode::Linear,
            mipmap_filter: wgpu::MipmapFilterMode::Linear,
            ..Default::default()
        })?;
        let mut groups = [BindGroup::default(); PARTS_MAX];
        for (part, group) in scene.parts.iter().zip(&mut groups) {
            let entries = [
                (0, Binding::Buffer(camera)),
                (
                    1,
                    Binding::TextureView(create_texture(gpu, part, strategy)?),
                ),
                (2, Binding::Sampler(sampler)),
            ];
            *group = gpu.create_bind_group(pipeline, 0, &entries)?;
        }
        let (frame, frame_view) = self.create_attachment(gpu, COLOR_FORMAT, 1)?;
        Ok(Objects {
            pipeline,
            camera,
            vertices,
            indices,
            groups,
            frame,
            frame_view,
            multisampled_view: self.create_attachment(gpu, COLOR_FORMAT, SAMPLES)?.1,
            depth_view: self.create_attachment(gpu, DEPTH_FORMAT, SAMPLES)?.1,
        })
    }

    fn create_attachment(
        &self,
        gpu: &mut Gpu<'_, '_>,
        format: TextureFormat,
        sample_count: u32,
    ) -> plurix_gpu::Result<(Texture, TextureView)> {
        let texture = gpu.create_attachment(&wgpu::TextureDescriptor {
            format,
            sample_count,
            usage: TextureUsages::RENDER_ATTACHMENT,
            ..color_texture("frame", self.args.width, self.args.height)
        })?;
        Ok((texture, gpu.create_view(texture, &Default::default())?))
    }

    /// Writes the files of all frames.
    pub fn write_output<P: Program<Data = Data>>(&self, done: &Finished<P>) -> anyhow::Result<()> {
        for (frame, length) in done.read(done.data.lengths)?.into_iter().enumerate() {
            let start = frame * self.slot_bytes();
            let file = done.read_range(done.data.files, start..start + length)?;
            let path = self.args.out.join(format!("{frame:05}.png"));
            let written = std::fs::write(&path, file);
            written.with_context(|| format!("cannot write {}", path.display()))?;
        }
        println!(
            "wrote {} frames to {}",
            self.args.frames,
            self.args.out.display()
        );
        Ok(())
    }
}

fn create_pipeline(gpu: &mut Gpu<'_, '_>) -> plurix_gpu::Result<RenderPipeline> {
    let module = gpu.create_shader_module(wgpu::include_wgsl!("shader.wgsl"))?;
    gpu.create_render_pipeline(&RenderPipelineDescriptor {
        module,
        vertex: "project",
        buffers: &[wgpu::VertexBufferLayout {
            array_stride: size_of::<Vertex>() as u64,
            step_mode: wgpu::VertexStepMode::Vertex,
            attributes: &wgpu::vertex_attr_array![0 => Float32x3, 1 => Float32x3, 2 => Float32x2],
        }],
        fragment: Some("shade"),
        targets: &[COLOR_FORMAT.into()],
        primitive: Default::default(),
        depth_stencil: Some(wgpu::DepthStencilState {
            format: DEPTH_FORMAT,
            depth_write_enabled: Some(true),
            depth_compare: Some(wgpu::CompareFunction::Less),
            stencil: Default::default(),
            bias: Default::default(),
        }),
        multisample: wgpu::MultisampleState {
            count: SAMPLES,
            ..Default::default()
        },
    })
}

fn create_texture(
    gpu: &mut Gpu<'_, '_>,
    part: &Part,
    strategy: Strategy,
) -> plurix_gpu::Result<TextureView> {
    let desc = wgpu::TextureDescriptor {
        mip_level_count: part.levels.len() as u32,
        ..color_texture("material", part.levels[0].width, part.levels[0].height)
    };
    let texture = gpu.create_texture(&desc, strategy)?;
    let levels = Vec::from_iter(part.levels.iter().map(|it| it.pixels.as_flattened()));
    gpu.write_texture(texture, &levels.concat())?;
    gpu.create_view(texture, &Default::default())
}

fn color_texture(label: &str, width: u32, height: u32) -> wgpu::TextureDescriptor<'_> {
    wgpu::TextureDescriptor {
        label: Some(label),
        size: wgpu::Extent3d {
            width,
            height,
            depth_or_array_layers: 1,
        },
        mip_level_count: 1,
        sample_count: 1,
        dimension: wgpu::TextureDimension::D2,
        format: COLOR_FORMAT,
        usage: TextureUsages::TEXTURE_BINDING,
        view_formats: &[],
        texture_binding_view_dimension: None,
    }
}

fn clear<T>(value: T) -> wgpu::Operations<T> {
    wgpu::Operations {
        load: wgpu::LoadOp::Clear(value),
        store: wgpu::StoreOp::Store,
    }
}

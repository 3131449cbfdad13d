//! Tests on one thread, without a cluster. A recovery is a save followed by a restore on a new
//! device. The tests with real failures are in `crates/cli/tests/gpu.rs`.

use bytemuck::cast_slice;
use plurix::team::{ExternalState, Phase, Program, Registry, Setup, Worker, run_on_threads};
use wgpu::{BufferUsages, TextureFormat, TextureUsages};

use crate::store::Entry;
use crate::*;

const WORDS: usize = 64;
const SHADER: &str = "
    @group(0) @binding(0) var<storage, read> input: array<u32>;
    @group(0) @binding(1) var<storage, read_write> output: array<u32>;
    @compute @workgroup_size(64) fn mix_in(@builtin(local_invocation_index) i: u32) {
        output[i] = output[i] * 3 + input[i];
    }";

struct Test<F>(StoreOptions, F);

impl<F: Fn(&Rig<'_, '_>) -> Result<()> + Sync> Program for Test<F> {
    type Data = Store;
    type Output = ();

    fn setup(&self, setup: &mut Setup<'_, '_>) -> plurix::Result<Store> {
        Store::new(setup, &self.0)
    }

    fn restore(&self, worker: &Worker<'_>, store: &Store) -> plurix::Result<Registry> {
        Ok(Registry::new().with(store.restore(worker)?))
    }

    fn phase(&self, worker: &mut Worker<'_>, store: &Store, _: u64) -> plurix::Result<Phase<()>> {
        self.1(&Rig(worker, *store))?;
        Ok(Phase::Done(()))
    }
}

struct Rig<'w, 't>(&'w Worker<'t>, Store);

impl<'w, 't> Rig<'w, 't> {
    fn gpu(&self) -> Gpu<'w, 't> {
        Gpu::of(self.0).unwrap()
    }

    /// Saves the state, and returns the number of bytes that this has written.
    fn save(&self) -> u64 {
        let before = self.gpu().statistics().stored_bytes;
        self.0
            .external::<DeviceState>()
            .unwrap()
            .save(self.0)
            .unwrap();
        self.gpu().statistics().stored_bytes - before
    }

    fn recover(&self) {
        self.save();
        *self.0.external().unwrap() = self.1.restore(self.0).unwrap();
    }
}

fn run(options: StoreOptions, body: impl Fn(&Rig<'_, '_>) -> Result<()> + Sync) {
    let result = run_on_threads(1, &Test(options, body));
    if let Err(error) = &result
        && error.to_string().ends_with(&Error::NoAdapter.to_string())
    {
        return plurix_skip::skip("vulkan", error);
    }
    result.unwrap();
}

fn buffer(gpu: &mut Gpu<'_, '_>, size: usize, strategy: Strategy) -> Result<Buffer> {
    let desc = wgpu::BufferDescriptor {
        label: Some("data"),
        size: size as u64,
        usage: BufferUsages::STORAGE,
        mapped_at_creation: false,
    };
    gpu.create_buffer(&desc, strategy)
}

fn texture(
    format: TextureFormat,
    [width, height, layers]: [u32; 3],
) -> wgpu::TextureDescriptor<'static> {
    wgpu::TextureDescriptor {
        label: Some("image"),
        size: wgpu::Extent3d {
            width,
            height,
            depth_or_array_layers: layers,
        },
        mip_level_count: 1,
        sample_count: 1,
        dimension: wgpu::TextureDimension::D2,
        format,
        usage: TextureUsages::TEXTURE_BINDING | TextureUsages::RENDER_ATTACHMENT,
        view_formats: &[],
        texture_binding_view_dimension: None,
    }
}

fn shader(gpu: &mut Gpu<'_, '_>, source: &str) -> Result<ShaderModule> {
    let (label, source) = (Some("test"), wgpu::ShaderSource::Wgsl(source.into()));
    gpu.create_shader_module(wgpu::ShaderModuleDescriptor { label, source })
}

fn pipeline(gpu: &mut Gpu<'_, '_>, source: &str, entry_point: &str) -> Result<ComputePipeline> {
    let module = shader(gpu, source)?;
    gpu.create_compute_pipeline(module, entry_point)
}

fn dispatch(
    gpu: &mut Gpu<'_, '_>,
    pipeline: ComputePipeline,
    entries: &[(u32, Binding)],
) -> Result<()> {
    let group = gpu.create_bind_group(pipeline, 0, entries)?;
    let mut encoder = CommandEncoder::new();
    let mut pass = encoder.begin_compute_pass();
    pass.set_pipeline(pipeline);
    pass.set_bind_group(0, group);
    pass.dispatch_workgroups(1, 1, 1);
    gpu.submit(encoder)
}

fn mix_in(
    gpu: &mut Gpu<'_, '_>,
    pipeline: ComputePipeline,
    from: Buffer,
    to: Buffer,
) -> Result<()> {
    dispatch(
        gpu,
        pipeline,
        &[(0, Binding::Buffer(from)), (1, Binding::Buffer(to))],
    )
}

fn render(gpu: &mut Gpu<'_, '_>, view: TextureView, load: wgpu::LoadOp<wgpu::Color>) -> Result<()> {
    let (mut encoder, store) = (CommandEncoder::new(), wgpu::StoreOp::Store);
    let ops = wgpu::Operations { load, store };
    encoder.begin_render_pass(&RenderPassDescriptor {
        color_attachments: &[ColorAttachment {
            view,
            resolve_target: None,
            ops,
        }],
        depth_attachment: None,
    });
    gpu.submit(encoder)
}

#[test]
fn random_commands_on_mixed_strategies_match_a_model_across_recoveries() {
    use Strategy::{Journal, ReadBack, Reupload};
    let mut options = StoreOptions::new(1 << 16);
    (options.journal_capacity, options.read_back_interval) = (700, 3);
    run(options, |rig| {
        let strategies = [Reupload, ReadBack, Journal, Journal, Journal];
        let buffers = strategies.map(|it| buffer(&mut rig.gpu(), 4 * WORDS, it).unwrap());
        let pipeline = pipeline(&mut rig.gpu(), SHADER, "mix_in")?;
        let (mut model, mut seed, mut replayed) = ([[0_u32; WORDS]; 5], 7_u64, 0);
        let mut random = |bound: usize| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (seed >> 33) as usize % bound
        };
        for step in 0..400 {
            let (from, to, start) = (random(5), random(5), random(WORDS));
            let (offset, can_write) = (4 * start as u64, from != to && to > 0);
            match random(10) {
                0..3 => {
                    model[to][start..].fill_with(|| random(1 << 30) as u32);
                    rig.gpu()
                        .write_buffer(buffers[to], offset, cast_slice(&model[to][start..]))?;
                }
                3..6 if can_write => {
                    mix_in(&mut rig.gpu(), pipeline, buffers[from], buffers[to])?;
                    let mix = |i: usize| model[to][i].wrapping_mul(3).wrapping_add(model[from][i]);
                    model[to] = std::array::from_fn(mix);
                }
                6 if can_write => {
                    let mut encoder = CommandEncoder::new();
                    encoder.copy_buffer_to_buffer(buffers[from], 0, buffers[to], offset, 4);
                    rig.gpu().submit(encoder)?;
                    model[to][start] = model[from][0];
                }
                7 => drop(rig.save()),
                8 => {
                    rig.recover();
                    replayed += rig.gpu().statistics().replayed_commands;
                }
                _ => {
                    let found = rig.gpu().read_buffer(buffers[to], 0..4 * WORDS as u64)?;
                    assert_eq!(found, cast_slice(&model[to]), "step {step}");
                }
            }
        }
        assert!(replayed > 10, "{replayed}");
        Ok(())
    });
}

#[test]
fn checkpoints_save_only_what_has_changed() {
    const SIZE: usize = 5 << 20;
    let mut options = StoreOptions::new(3 * SIZE);
    options.read_back_interval = 3;
    run(options, |rig| {
        let [constant, read_back, journaled] =
            Strategy::ALL.map(|it| buffer(&mut rig.gpu(), SIZE, it).unwrap());
        let pipeline = pipeline(&mut rig.gpu(), SHADER, "mix_in")?;
        let contents = Vec::from_iter((0..SIZE / 4).map(|i| i as u32));
        rig.gpu().write_buffer(constant, 0, cast_slice(&contents))?;
        assert_eq!(rig.save(), 0);
        mix_in(&mut rig.gpu(), pipeline, constant, read_back)?;
        assert_eq!([rig.save(), rig.save()], [SIZE as u64, 0]);
        let saved = [(); 4].map(|()| {
            mix_in(&mut rig.gpu(), pipeline, read_back, journaled).unwrap();
            rig.save() / 100
        });
        assert_eq!(saved, [0, 0, SIZE as u64 / 100, 0]);
        rig.recover();
        // The replay needs two buffers. The third is uploaded on first use.
        assert_eq!(rig.gpu().statistics().restored_bytes, 2 * SIZE as u64);
        let replayed = rig.gpu().read_buffer(journaled, 4..8)?;
        assert_eq!(replayed, 40_u32.to_le_bytes());
        assert!(rig.gpu().read_buffer(constant, 0..SIZE as u64)? == cast_slice(&contents));
        assert_eq!(rig.save(), 0);
        Ok(())
    });
}

#[test]
fn textures_keep_all_layers_and_mip_levels() {
    run(StoreOptions::new(32 << 20), |rig| {
        let mut expected = Vec::new();
        // The rows are not aligned, and the first image has two chunks.
        for (strategy, format, size, len) in [
            (
                Strategy::ReadBack,
                TextureFormat::Rgba8Unorm,
                [1001, 600, 1],
                3_002_400,
            ),
            (Strategy::Reupload, TextureFormat::R8Unorm, [5, 3, 2], 34),
            (Strategy::Journal, TextureFormat::Rg16Uint, [64, 2, 3], 1920),
        ] {
            let desc = wgpu::TextureDescriptor {
                mip_level_count: 2,
                ..texture(format, size)
            };
            let texture = rig.gpu().create_texture(&desc, strategy)?;
            let data = Vec::from_iter((0..len).map(|i| (i % 251) as u8));
            rig.gpu().write_texture(texture, &data)?;
            expected.push((texture, data));
        }
        rig.recover();
        for (texture, data) in expected {
            assert!(rig.gpu().read_texture(texture)? == data, "{texture:?}");
        }
        Ok(())
    });
}

#[test]
fn textures_that_the_device_writes_are_saved() {
    const PAINT: &str = "@group(0) @binding(0) var image: texture_storage_2d<rgba8unorm, write>;
        @compute @workgroup_size(1) fn paint() { textureStore(image, vec2(1, 0), vec4(1.0)); }";
    run(StoreOptions::new(1 << 10), |rig| {
        let pipeline = pipeline(&mut rig.gpu(), PAINT, "paint")?;
        let mut desc = texture(TextureFormat::Rgba8Unorm, [2, 1, 1]);
        desc.usage |= TextureUsages::STORAGE_BINDING;
        for strategy in [Strategy::ReadBack, Strategy::Journal] {
            let texture = rig.gpu().create_texture(&desc, strategy)?;
            let view = rig.gpu().create_view(texture, &Default::default())?;
            render(&mut rig.gpu(), view, wgpu::LoadOp::Clear(wgpu::Color::RED))?;
            rig.recover();
            dispatch(&mut rig.gpu(), pipeline, &[(0, Binding::TextureView(view))])?;
            rig.recover();
            let texels = rig.gpu().read_texture(texture)?;
            assert_eq!(texels, [255, 0, 0, 255, 255, 255, 255, 255]);
        }
        Ok(())
    });
}

#[test]
fn a_different_adapter_is_reported_once() {
    run(StoreOptions::new(0), |rig| {
        let entry = Entry::Adapter("other".to_owned());
        (rig.0.external::<DeviceState>()?.partition).append(rig.0, "", &entry, 0)?;
        for expected in [Some("other"), None] {
            rig.recover();
            let found = rig.gpu().statistics().previous_adapter;
            assert_eq!(found.as_deref(), expected);
        }
        Ok(())
    });
}

/// Asserts that a result is an error of the given variant, whose message contains `$text`.
macro_rules! assert_error {
    ($result:expr, $variant:ident, $text:expr) => {{
        let error = $result.map(drop).unwrap_err();
        assert!(matches!(error, Error::$variant { .. }), "{error:?}");
        assert!(error.to_string().contains($text), "{error}");
    }};
}

#[test]
fn invalid_objects_give_typed_errors() {
    run(StoreOptions::new(1 << 10), |rig| {
        let (gpu, strategy) = (&mut rig.gpu(), Strategy::ReadBack);
        let mut create = |size| buffer(gpu, size, strategy);
        assert_error!(create(1 << 50), LimitExceeded, "max_buffer_size");
        assert_error!(create(4 << 20), StoreFull, "buffer 'data'");
        assert_error!(create(6), Invalid, "buffer 'data'");
        for source in ["fn f( {}", "fn f() -> u32 {}"] {
            assert_error!(shader(gpu, source), Invalid, "shader 'test'");
        }
        assert_error!(pipeline(gpu, SHADER, "none"), Invalid, "pipeline 'none'");
        let null = Buffer::default();
        assert_error!(gpu.read_buffer(null, 0..4), Invalid, "handle 0");
        assert_eq!(gpu.get_or_create(|_| Ok(1_u32))?, 1);
        assert_error!(gpu.get_or_create(|_| Ok(1_f32)), Invalid, "f32");

        let limits = gpu.device().limits();
        let side = limits.max_texture_dimension_2d;
        let mut create = |format, size| gpu.create_texture(&texture(format, size), strategy);
        let wide = create(TextureFormat::R8Unorm, [side + 1, 1, 1]);
        assert_error!(wide, LimitExceeded, "'image'");
        let depth = create(TextureFormat::Depth32Float, [1, 1, 1]);
        assert_error!(depth, Invalid, "create_attachment");
        let layers = limits.max_texture_array_layers;
        let huge = create(TextureFormat::Rgba32Uint, [side, side, layers]);
        assert_error!(huge, OutOfMemory, "'image'");
        Ok(())
    });
}

#[test]
fn invalid_commands_give_typed_errors_and_have_no_effect() {
    run(StoreOptions::new(1 << 10), |rig| {
        let mut gpu = rig.gpu();
        let [constant, _, journaled] = Strategy::ALL.map(|it| buffer(&mut gpu, 256, it).unwrap());
        let pipeline = pipeline(&mut gpu, SHADER, "mix_in")?;
        gpu.write_buffer(constant, 0, &[1; 4])?;
        let written = mix_in(&mut gpu, pipeline, journaled, constant);
        assert_error!(written, ReadOnly, "'data'");
        assert_error!(gpu.write_buffer(constant, 256, &[0; 4]), Invalid, "'data'");
        let mut encoder = CommandEncoder::new();
        encoder.copy_buffer_to_buffer(constant, 0, journaled, 0, 4);
        encoder.copy_buffer_to_buffer(constant, 0, journaled, 256, 4);
        assert_error!(gpu.submit(encoder), Invalid, "commands");
        let target = gpu.create_attachment(&texture(TextureFormat::R8Unorm, [1, 1, 1]))?;
        let view = gpu.create_view(target, &Default::default())?;
        let loaded = render(&mut gpu, view, wgpu::LoadOp::Load);
        assert_error!(loaded, Undefined, "'image'");
        render(&mut gpu, view, wgpu::LoadOp::Clear(wgpu::Color::RED))?;
        assert_eq!(gpu.read_texture(target)?, [255]);
        drop(gpu);
        assert_error!(rig.gpu().read_texture(target), Undefined, "'image'");
        rig.recover();
        let mut gpu = rig.gpu();
        assert_eq!(gpu.read_buffer(journaled, 0..4)?, [0; 4]);
        gpu.device().destroy();
        assert_error!(gpu.read_buffer(journaled, 0..4), DeviceLost, "destroyed");
        assert_error!(gpu.write_buffer(journaled, 0, &[0; 4]), DeviceLost, "");
        assert_error!(buffer(&mut gpu, 4, Strategy::Journal), DeviceLost, "");
        Ok(())
    });
}

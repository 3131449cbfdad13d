//! The two workloads on plain wgpu.

use std::time::{Duration, Instant};

use anyhow::Result;
use plurix_gpu::wgpu::util::{BufferInitDescriptor, DeviceExt as _};
use plurix_gpu::wgpu::{self, BufferUsages, Device, Queue};
use pollster::block_on;

use crate::textures;

/// A workload on its own device.
pub(crate) trait Baseline: Send {
    /// Does the work of one phase.
    fn step(&mut self) -> Result<()>;

    /// Returns the time to copy the resources that a step changes to the host, if there are any.
    fn copy_time(&mut self) -> Result<Option<Duration>> {
        Ok(None)
    }
}

pub(crate) fn open() -> Result<(Device, Queue)> {
    let instance = wgpu::Instance::default();
    let adapter = block_on(instance.request_adapter(&wgpu::RequestAdapterOptions {
        power_preference: wgpu::PowerPreference::HighPerformance,
        ..Default::default()
    }))?;
    Ok(block_on(adapter.request_device(&Default::default()))?)
}

pub(crate) struct Heat {
    device: Device,
    queue: Queue,
    pipeline: wgpu::ComputePipeline,
    /// Each grid with the bind group that computes it. The first is the current one.
    grids: [(wgpu::Buffer, wgpu::BindGroup); 2],
    staging: wgpu::Buffer,
    size: u32,
    /// The last row followed by the first.
    edges: Vec<u8>,
}

impl Heat {
    /// Uploads `grid`, which includes two halo rows, to both buffers.
    pub(crate) fn new(size: u32, grid: &[u8]) -> Result<Self> {
        let (device, queue) = open()?;
        let pipeline = device.create_compute_pipeline(&wgpu::ComputePipelineDescriptor {
            label: None,
            layout: None,
            module: &device.create_shader_module(wgpu::include_wgsl!("../../heat.wgsl")),
            entry_point: None,
            compilation_options: Default::default(),
            cache: None,
        });
        let buffer = |contents, usage| {
            device.create_buffer_init(&BufferInitDescriptor {
                label: None,
                contents,
                usage,
            })
        };
        let dimensions = [size; 2];
        let uniform = buffer(bytemuck::cast_slice(&dimensions), BufferUsages::UNIFORM);
        let usage = BufferUsages::STORAGE | BufferUsages::COPY_SRC | BufferUsages::COPY_DST;
        let [even, odd] = [(); 2].map(|()| buffer(grid, usage));
        let grids = [(&odd, &even), (&even, &odd)].map(|(old, new)| {
            let entries =
                [(0, &uniform), (1, old), (2, new)].map(|(binding, buffer)| wgpu::BindGroupEntry {
                    binding,
                    resource: buffer.as_entire_binding(),
                });
            let group = device.create_bind_group(&wgpu::BindGroupDescriptor {
                label: None,
                layout: &pipeline.get_bind_group_layout(0),
                entries: &entries,
            });
            (new.clone(), group)
        });
        let staging = device.create_buffer(&wgpu::BufferDescriptor {
            label: None,
            size: 2 * grid.len() as u64,
            usage: BufferUsages::MAP_READ | BufferUsages::COPY_DST,
            mapped_at_creation: false,
        });
        let edges = vec![0; 8 * size as usize];
        Ok(Self {
            device,
            queue,
            pipeline,
            grids,
            staging,
            size,
            edges,
        })
    }

    /// Submits `encoder`, and copies the start of the staging buffer to `into`.
    fn read(&self, encoder: wgpu::CommandEncoder, into: &mut [u8]) -> Result<()> {
        self.queue.submit([encoder.finish()]);
        let slice = self.staging.slice(..into.len() as u64);
        slice.map_async(wgpu::MapMode::Read, drop);
        self.device.poll(wgpu::PollType::wait_indefinitely())?;
        into.copy_from_slice(&slice.get_mapped_range()?);
        self.staging.unmap();
        Ok(())
    }
}

impl Baseline for Heat {
    fn step(&mut self) -> Result<()> {
        let (rows, row_bytes) = (u64::from(self.size), 4 * u64::from(self.size));
        let mut edges = std::mem::take(&mut self.edges);
        self.grids.reverse();
        let [(new, group), (old, _)] = &self.grids;
        let (last, first) = edges.split_at(row_bytes as usize);
        self.queue.write_buffer(old, 0, last);
        self.queue.write_buffer(old, (rows + 1) * row_bytes, first);
        let mut encoder = self.device.create_command_encoder(&Default::default());
        let mut pass = encoder.begin_compute_pass(&Default::default());
        pass.set_pipeline(&self.pipeline);
        pass.set_bind_group(0, group, &[]);
        pass.dispatch_workgroups(self.size.div_ceil(16), self.size.div_ceil(16), 1);
        drop(pass);
        encoder.copy_buffer_to_buffer(new, rows * row_bytes, &self.staging, 0, row_bytes);
        encoder.copy_buffer_to_buffer(new, row_bytes, &self.staging, row_bytes, row_bytes);
        self.read(encoder, &mut edges)?;
        self.edges = edges;
        Ok(())
    }

    fn copy_time(&mut self) -> Result<Option<Duration>> {
        let mut host = vec![1; self.staging.size() as usize];
        let start = Instant::now();
        let mut encoder = self.device.create_command_encoder(&Default::default());
        for (index, (grid, _)) in (0..).zip(&self.grids) {
            encoder.copy_buffer_to_buffer(grid, 0, &self.staging, index * grid.size(), None);
        }
        self.read(encoder, std::hint::black_box(&mut host))?;
        Ok(Some(start.elapsed()))
    }
}

pub(crate) struct Textures {
    device: Device,
    queue: Queue,
    pipeline: wgpu::RenderPipeline,
    group: wgpu::BindGroup,
    target: wgpu::TextureView,
}

impl Textures {
    pub(crate) fn new(texels: &[u8]) -> Result<Self> {
        let (device, queue) = open()?;
        let module = &device.create_shader_module(wgpu::include_wgsl!("textures.wgsl"));
        let pipeline = device.create_render_pipeline(&wgpu::RenderPipelineDescriptor {
            label: None,
            layout: None,
            vertex: wgpu::VertexState {
                module,
                entry_point: None,
                compilation_options: Default::default(),
                buffers: &[],
            },
            fragment: Some(wgpu::FragmentState {
                module,
                entry_point: None,
                compilation_options: Default::default(),
                targets: &[Some(textures::FORMAT.into())],
            }),
            primitive: Default::default(),
            depth_stencil: None,
            multisample: Default::default(),
            multiview_mask: None,
            cache: None,
        });
        let layers =
            device.create_texture_with_data(&queue, &textures::LAYERS, Default::default(), texels);
        let resource = wgpu::BindingResource::TextureView(&layers.create_view(&Default::default()));
        let group = device.create_bind_group(&wgpu::BindGroupDescriptor {
            label: None,
            layout: &pipeline.get_bind_group_layout(0),
            entries: &[wgpu::BindGroupEntry {
                binding: 0,
                resource,
            }],
        });
        let target = device
            .create_texture(&textures::TARGET)
            .create_view(&Default::default());
        Ok(Self {
            device,
            queue,
            pipeline,
            group,
            target,
        })
    }
}

impl Baseline for Textures {
    fn step(&mut self) -> Result<()> {
        let mut encoder = self.device.create_command_encoder(&Default::default());
        let mut pass = encoder.begin_render_pass(&wgpu::RenderPassDescriptor {
            color_attachments: &[Some(wgpu::RenderPassColorAttachment {
                view: &self.target,
                depth_slice: None,
                resolve_target: None,
                ops: Default::default(),
            })],
            ..Default::default()
        });
        pass.set_pipeline(&self.pipeline);
        pass.set_bind_group(0, &self.group, &[]);
        pass.draw(0..3, 0..1);
        drop(pass);
        self.queue.submit([encoder.finish()]);
        self.device.poll(wgpu::PollType::wait_indefinitely())?;
        Ok(())
    }
}

//! Heat diffusion on a torus. Each worker keeps a band of the grid on its device, and exchanges the
//! edge rows with its neighbors through a region.

use std::hash::{DefaultHasher, Hasher as _};
use std::ops::Range;
use std::path::PathBuf;

use anyhow::Context as _;
use bytemuck::cast_slice;
use plurix::team::{Finished, Phase, Program, Region, Registry, Setup, Worker};
use plurix_gpu::wgpu::{self, BufferUsages, util::BufferInitDescriptor};
use plurix_gpu::{
    BindGroup, Binding, Buffer, CommandEncoder, ComputePipeline, Gpu, Store, StoreOptions, Strategy,
};

use crate::image::Image;

/// Simulates heat diffusion with a compute shader, and prints a checksum of the result.
#[derive(Debug, clap::Parser)]
#[command(name = "gpu-heat")]
pub struct Heat {
    /// Width and height of the grid, in cells.
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u32).range(1..=1 << 18))]
    pub size: u32,
    /// Number of time steps.
    #[arg(long, default_value_t = 1000)]
    pub steps: u64,
    /// How the grid survives a failure: read-back or journal.
    #[arg(long, default_value_t = Strategy::ReadBack)]
    pub strategy: Strategy,
    /// Write the final temperatures to this PNG file.
    #[arg(long)]
    pub out: Option<PathBuf>,
}

/// The data that the workers share.
#[plurix::plain]
pub struct Data {
    store: Store,
    /// The first and the last row of each worker's band. Phase `n` writes `edges[n % 2]`.
    edges: [Region<u8>; 2],
    /// The entire grid, which is written only in the last phase.
    result: Region<f32>,
}

/// The GPU objects of one worker.
#[plurix::plain]
struct Objects {
    pipeline: ComputePipeline,
    /// The band, with a halo row on each side. Phase `n` writes `grids[n % 2]`.
    grids: [Buffer; 2],
    /// `groups[i]` computes `grids[i]` from the other grid.
    groups: [BindGroup; 2],
}

impl Program for Heat {
    type Data = Data;
    type Output = ();

    fn setup(&self, setup: &mut Setup<'_, '_>) -> plurix::Result<Data> {
        let (size, row_bytes) = (self.size as usize, self.row_bytes());
        let band_bytes = (size.div_ceil(setup.workers()) + 2) * row_bytes;
        let edge_bytes = setup.workers() * 2 * row_bytes;
        Ok(Data {
            store: Store::new(setup, &StoreOptions::new(2 * band_bytes))?,
            edges: [setup.region(edge_bytes)?, setup.region(edge_bytes)?],
            result: setup.region(size * size)?,
        })
    }

    fn restore(&self, worker: &Worker<'_>, data: &Data) -> plurix::Result<Registry> {
        if (self.size as usize) < worker.count() {
            return Err(worker.abort("the grid has fewer rows than workers; raise --size"));
        }
        Ok(Registry::new().with(data.store.restore(worker)?))
    }

    fn phase(&self, worker: &mut Worker<'_>, data: &Data, phase: u64) -> plurix::Result<Phase<()>> {
        let band = worker.chunk(self.size as usize);
        let (rows, row_bytes) = (band.len(), self.row_bytes());
        let offset = |row: usize| (row * row_bytes) as u64;
        let (new, old) = (phase as usize % 2, 1 - phase as usize % 2);
        let (index, count) = (worker.index(), worker.count());

        let mut gpu = Gpu::of(worker)?;
        let objects = gpu.get_or_create(|gpu| self.create_objects(gpu, band.clone()))?;
        if phase > 0 {
            let (above, below) = ((index + count - 1) % count, (index + 1) % count);
            for (halo, edge) in [(0, 2 * above + 1), (rows + 1, 2 * below)] {
                let row = worker.read(data.edges[old], edge * row_bytes..(edge + 1) * row_bytes)?;
                gpu.write_buffer(objects.grids[old], offset(halo), &row)?;
            }
            let mut encoder = CommandEncoder::new();
            let mut pass = encoder.begin_compute_pass();
            pass.set_pipeline(objects.pipeline);
            pass.set_bind_group(0, objects.groups[new]);
            pass.dispatch_workgroups(self.size.div_ceil(16), rows.div_ceil(16) as u32, 1);
            gpu.submit(encoder)?;
        }
        if phase == self.steps {
            let bytes = gpu.read_buffer(objects.grids[new], offset(1)..offset(rows + 1))?;
            let cells =
                Vec::from_iter(bytes.as_chunks().0.iter().map(|it| f32::from_le_bytes(*it)));
            worker.write_from(data.result, band.start * self.size as usize, &cells)?;
            return Ok(Phase::Done(()));
        }
        for (row, edge) in [(1, 2 * index), (rows, 2 * index + 1)] {
            let row = gpu.read_buffer(objects.grids[new], offset(row)..offset(row + 1))?;
            worker.write_from(data.edges[new], edge * row_bytes, &row)?;
        }
        Ok(Phase::Continue)
    }
}

impl Heat {
    fn row_bytes(&self) -> usize {
        self.size as usize * size_of::<f32>()
    }

    /// Returns the initial temperatures of `rows`: concentric rings of 0 and 1.
    #[must_use]
    pub fn initial_rows(&self, rows: Range<usize>) -> Vec<f32> {
        let size = self.size as usize;
        let cells = (rows.start * size..rows.end * size).map(|cell| {
            let [x, y] = [cell % size, cell / size].map(|it| it.abs_diff(size / 2));
            (40 * (x * x + y * y) / (size * size))
                .is_multiple_of(2)
                .into()
        });
        cells.collect()
    }

    fn create_objects(
        &self,
        gpu: &mut Gpu<'_, '_>,
        band: Range<usize>,
    ) -> plurix_gpu::Result<Objects> {
        let shader = gpu.create_shader_module(wgpu::include_wgsl!("heat.wgsl"))?;
        let pipeline = gpu.create_compute_pipeline(shader, "diffuse")?;
        let size = [self.size, band.len() as u32];
        let size = BufferInitDescriptor {
            label: Some("size"),
            contents: cast_slice(&size),
            usage: BufferUsages::UNIFORM,
        };
        let size = gpu.create_buffer_init(&size, Strategy::Reupload)?;
        let grid = wgpu::BufferDescriptor {
            label: Some("grid"),
            size: ((band.len() + 2) * self.row_bytes()) as u64,
            usage: BufferUsages::STORAGE,
            mapped_at_creation: false,
        };
        let even = gpu.create_buffer(&grid, self.strategy)?;
        let odd = gpu.create_buffer(&grid, self.strategy)?;
        gpu.write_buffer(
            even,
            self.row_bytes() as u64,
            cast_slice(&self.initial_rows(band)),
        )?;
        let mut group = |old, new| {
            let entries = [(0, size), (1, old), (2, new)].map(|(i, it)| (i, Binding::Buffer(it)));
            gpu.create_bind_group(pipeline, 0, &entries)
        };
        Ok(Objects {
            pipeline,
            grids: [even, odd],
            groups: [group(odd, even)?, group(even, odd)?],
        })
    }

    /// Prints a summary of the final grid, and writes its picture.
    pub fn write_output<P: Program<Data = Data>>(&self, done: &Finished<P>) -> anyhow::Result<()> {
        let cells = done.read(done.data.result)?;
        let mean = cells.iter().copied().map(f64::from).sum::<f64>() / cells.len() as f64;
        let mut hasher = DefaultHasher::new();
        hasher.write(cast_slice(&cells));
        println!(
            "mean temperature {mean:.4}, checksum {:016x}",
            hasher.finish()
        );
        let Some(path) = &self.out else { return Ok(()) };
        let image = Image::from_fn(self.size, self.size, |x, y| {
            let heat = cells[y as usize * self.size as usize + x as usize];
            [2.0 * heat, heat * heat, 0.4 - heat, 1.0].map(|channel| (channel * 255.0) as u8)
        });
        let written = std::fs::write(path, image.to_png()?);
        written.with_context(|| format!("cannot write {}", path.display()))
    }
}

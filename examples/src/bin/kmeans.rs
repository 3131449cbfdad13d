//! k-means clustering. In each phase the workers assign fixed chunks of the points to the nearest
//! centroids and sum them. The sums are combined in chunk order, so the result is bit-identical for
//! any number of workers.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use plurix::plain;
use plurix::team::{self, Phase, Program, Region, Setup, Worker};

/// Finds clusters of points.
#[derive(Parser)]
#[command(after_help = "\
Examples:
  kmeans                     # random points
  kmeans --points data.csv   # two columns, one point per line
  plurix run --stations 3 --kill 2@1s ./kmeans --count 1000000 --rounds 500")]
struct Arguments {
    /// CSV file with one x,y point per line; if omitted, random points are generated
    #[arg(long, value_name = "CSV")]
    points: Option<PathBuf>,
    /// Number of points to generate
    #[arg(long, default_value_t = 200_000)]
    count: usize,
    /// Random seed for the generated points
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of iterations
    #[arg(long, default_value_t = 20)]
    rounds: usize,
}

type Point = [f64; 2];
/// The number of clusters.
const K: usize = 5;
type Centroids = [Point; K];
/// For each cluster: sum of x, sum of y, and number of points.
type Sums = [[f64; 3]; K];
const CHUNKS: usize = 16;

#[derive(Debug)]
struct KMeans {
    points: Vec<Point>,
    rounds: usize,
}

/// The sums of one chunk, and the centroids that they were computed for.
#[plain]
struct Chunk {
    sums: Sums,
    centroids: Centroids,
}

impl Program for KMeans {
    /// The chunks of even rounds, and those of odd rounds.
    type Data = [Region<Chunk>; 2];
    type Output = Centroids;

    fn setup(&self, setup: &mut Setup<'_, '_>) -> plurix::Result<Self::Data> {
        Ok([setup.region(CHUNKS)?, setup.region(CHUNKS)?])
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        chunks: &Self::Data,
        phase: u64,
    ) -> plurix::Result<Phase<Centroids>> {
        let round = phase as usize;
        let centroids = if round == 0 {
            initial_centroids(&self.points)
        } else {
            let previous = worker.read(chunks[(round - 1) % 2], 0..CHUNKS)?;
            let sums: Vec<Sums> = previous.iter().map(|chunk| chunk.sums).collect();
            update_centroids(&sums, &previous[0].centroids)
        };
        if round == self.rounds {
            return Ok(Phase::Done(centroids));
        }
        let ranges: Vec<_> = chunk_ranges(self.points.len()).collect();
        for index in worker.chunk(CHUNKS) {
            let sums = assign(&self.points[ranges[index].clone()], &centroids);
            worker.write_from(chunks[round % 2], index, &[Chunk { sums, centroids }])?;
        }
        Ok(Phase::Continue)
    }
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    let (points, rounds) = (read_or_generate(&arguments)?, arguments.rounds);
    ensure!(points.len() >= K, "at least {K} points are needed");
    let done = team::launch(KMeans { points, rounds })?;
    for [x, y] in done.output {
        println!("centroid {x:9.4} {y:9.4}");
    }
    let expected = sequential_kmeans(&done.program.points, rounds);
    ensure!(
        done.output == expected,
        "the centroids differ from the single-threaded result"
    );
    println!("bit-identical to the single-threaded result");
    Ok(())
}

/// Single-threaded reference implementation that does not use the heap.
fn sequential_kmeans(points: &[Point], rounds: usize) -> Centroids {
    (0..rounds).fold(initial_centroids(points), |centroids, _| {
        let sums: Vec<Sums> = chunk_ranges(points.len())
            .map(|range| assign(&points[range], &centroids))
            .collect();
        update_centroids(&sums, &centroids)
    })
}

fn chunk_ranges(len: usize) -> impl Iterator<Item = std::ops::Range<usize>> {
    (0..CHUNKS).map(move |chunk| len * chunk / CHUNKS..len * (chunk + 1) / CHUNKS)
}

fn initial_centroids(points: &[Point]) -> Centroids {
    std::array::from_fn(|k| points[k * points.len() / K])
}

fn assign(points: &[Point], centroids: &Centroids) -> Sums {
    let mut sums = Sums::default();
    for &[x, y] in points {
        let distance = |c: &Point| (x - c[0]).powi(2) + (y - c[1]).powi(2);
        let nearest =
            (0..K).min_by(|&a, &b| distance(&centroids[a]).total_cmp(&distance(&centroids[b])));
        let sum = &mut sums[nearest.expect("K is not zero")];
        *sum = [sum[0] + x, sum[1] + y, sum[2] + 1.0];
    }
    sums
}

fn update_centroids(chunk_sums: &[Sums], previous: &Centroids) -> Centroids {
    std::array::from_fn(|k| {
        let total = |i: usize| chunk_sums.iter().map(|chunk| chunk[k][i]).sum::<f64>();
        match total(2) {
            0.0 => previous[k],
            count => [total(0) / count, total(1) / count],
        }
    })
}

fn read_or_generate(arguments: &Arguments) -> Result<Vec<Point>> {
    let Some(path) = &arguments.points else {
        let mut state = arguments.seed;
        return Ok((0..arguments.count)
            .map(|_| random_point(&mut state))
            .collect());
    };
    let text =
        std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    let read = |(number, line): (usize, &str)| {
        let point = line
            .split_once(',')
            .and_then(|(x, y)| Some([x.trim().parse().ok()?, y.trim().parse().ok()?]));
        let location = format!("{}:{}", path.display(), number + 1);
        point.with_context(|| format!("{location}: expected two numbers x,y, got {line:?}"))
    };
    text.lines().enumerate().map(read).collect()
}

/// Returns a random point near one of `K` centers, using Knuth's 64-bit linear congruential
/// generator.
fn random_point(state: &mut u64) -> Point {
    let mut random = || {
        *state = state
            .wrapping_mul(6364136223846793005)
            .wrapping_add(1442695040888963407);
        (*state >> 11) as f64 / (1u64 << 53) as f64
    };
    let cluster = (random() * K as f64).floor();
    [cluster * 2.0 + random(), (cluster * 3.0) % 7.0 + random()]
}

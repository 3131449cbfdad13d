//! PageRank. In each phase the workers compute the next ranks of fixed chunks of the nodes. The
//! sums of the chunks are combined in chunk order, so the result is bit-identical for any number of
//! workers.
//!
//! S. Brin, L. Page: The anatomy of a large-scale hypertextual web search engine, Computer Networks
//! 30 (1998). The rank of dangling nodes is distributed over all nodes.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::Parser;
use plurix::team::{self, Phase, Program, Region, Setup, Worker};

/// Computes the PageRank of the nodes of a graph.
#[derive(Debug, Parser)]
#[command(after_help = "\
Examples:
  pagerank --undirected examples/data/karate.txt      # a graph of 34 people
  pagerank graph.txt --tolerance 1e-6 --json
  plurix run --stations 4 --kill 2@1s ./pagerank web-Google.txt --top 20

The input is an edge list in SNAP format (snap.stanford.edu): each line has two node ids separated
by whitespace, and lines that start with # are comments. Duplicate edges count separately.")]
struct Arguments {
    /// Edge list file
    #[arg(value_name = "FILE")]
    graph: PathBuf,
    /// Treat each edge as bidirectional
    #[arg(long)]
    undirected: bool,
    /// Damping factor: the probability of following a link
    #[arg(long, default_value_t = 0.85, value_parser = parse_fraction)]
    damping: f64,
    /// Maximum number of iterations
    #[arg(long, default_value_t = 100)]
    iterations: usize,
    /// Stop when the total change of the ranks in one iteration is below this value
    #[arg(long, default_value_t = 1e-10)]
    tolerance: f64,
    /// Number of top-ranked nodes to print
    #[arg(long, default_value_t = 10)]
    top: usize,
    /// Print the result as a JSON object
    #[arg(long)]
    json: bool,
}

const CHUNKS: usize = 16;

/// Incoming links in compressed sparse row form. Nodes are indexed from 0 in the order of their ids
/// in the input (`names`).
#[derive(Debug)]
struct Graph {
    names: Vec<u64>,
    /// The links to node `i` are `sources[starts[i]..starts[i + 1]]`.
    starts: Vec<u64>,
    sources: Vec<u32>,
    /// Out-degree of each node.
    degrees: Vec<u32>,
}

/// The total change of the ranks in one iteration, and the rank of the nodes without links.
type Sums = [f64; 2];

/// The ranks after one iteration, and the sums of each chunk.
#[plurix::plain]
struct Iteration {
    ranks: Region<f64>,
    sums: Region<Sums>,
}

#[derive(Debug)]
struct PageRank {
    graph: Graph,
    arguments: Arguments,
}

impl Program for PageRank {
    /// Double buffer: one entry for even iterations and one for odd iterations.
    type Data = [Iteration; 2];
    /// The number of iterations, and the total change of the ranks in the last one.
    type Output = (usize, f64);

    fn setup(&self, setup: &mut Setup<'_, '_>) -> plurix::Result<Self::Data> {
        let mut iteration = || -> plurix::Result<Iteration> {
            let (ranks, sums) = (setup.region(self.graph.names.len())?, setup.region(CHUNKS)?);
            Ok(Iteration { ranks, sums })
        };
        Ok([iteration()?, iteration()?])
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        data: &Self::Data,
        phase: u64,
    ) -> plurix::Result<Phase<(usize, f64)>> {
        let (Self { graph, arguments }, round) = (self, phase as usize);
        let (new, old) = (data[round % 2], data[(round + 1) % 2]);
        let (nodes, damping) = (graph.names.len(), arguments.damping);
        let sums = worker.read(old.sums, 0..CHUNKS)?;
        let ranks = worker.read(old.ranks, 0..nodes)?;
        let [change, dangling]: Sums = [0, 1].map(|i| sums.iter().map(|sums| sums[i]).sum());
        let change = if round > 1 { change } else { f64::INFINITY };
        if round > arguments.iterations || change < arguments.tolerance {
            return Ok(Phase::Done((round - 1, change)));
        }
        let base = (1.0 - damping + damping * dangling) / nodes as f64;
        for chunk in worker.chunk(CHUNKS) {
            let range = nodes * chunk / CHUNKS..nodes * (chunk + 1) / CHUNKS;
            let (mut next, mut sums) = (Vec::new(), Sums::default());
            for node in range.clone() {
                let rank = match round {
                    0 => 1.0 / nodes as f64,
                    _ => base + damping * graph.incoming_rank(node, &ranks),
                };
                sums[0] += (rank - ranks[node]).abs();
                sums[1] += if graph.degrees[node] == 0 { rank } else { 0.0 };
                next.push(rank);
            }
            worker.write_from(new.ranks, range.start, &next)?;
            worker.write_from(new.sums, chunk, &[sums])?;
        }
        Ok(Phase::Continue)
    }
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    let graph = read_graph(&arguments.graph, arguments.undirected)?;
    let done = team::launch(PageRank { graph, arguments })?;
    let (rounds, change) = done.output;
    let ranks = done.read(done.data[rounds % 2].ranks)?;
    print_ranking(&done.program, &ranks, rounds, change);
    Ok(())
}

fn read_graph(path: &Path, undirected: bool) -> Result<Graph> {
    let name = path.display();
    let file = File::open(path).with_context(|| format!("cannot read {name}"))?;
    let mut edges = Vec::new();
    for (number, line) in (1..).zip(BufReader::new(file).lines()) {
        let line = line.with_context(|| format!("cannot read {name}:{number}"))?;
        if line.trim().is_empty() || line.starts_with('#') {
            continue;
        }
        let (from, to) = parse_edge(&line)
            .with_context(|| format!("{name}:{number}: expected two node ids, got {line:?}"))?;
        edges.push((from, to));
        if undirected && from != to {
            edges.push((to, from));
        }
    }
    ensure!(!edges.is_empty(), "{name} has no links");
    Graph::new(&edges)
}

fn parse_edge(line: &str) -> Option<(u64, u64)> {
    let mut fields = line.split_whitespace().map(|field| field.parse().ok());
    let edge = (fields.next()??, fields.next()??);
    fields.next().is_none().then_some(edge)
}

impl Graph {
    /// Sums `rank / out-degree` over the nodes that link to `node`.
    fn incoming_rank(&self, node: usize, ranks: &[f64]) -> f64 {
        let links = self.starts[node] as usize..self.starts[node + 1] as usize;
        let sources = self.sources[links].iter().map(|&source| source as usize);
        sources
            .map(|source| ranks[source] / f64::from(self.degrees[source]))
            .sum()
    }

    fn new(edges: &[(u64, u64)]) -> Result<Self> {
        let mut numbers: BTreeMap<u64, u32> = BTreeMap::new();
        for (from, to) in edges {
            numbers.extend([(*from, 0), (*to, 0)]);
        }
        for (number, node) in numbers.values_mut().enumerate() {
            *node = u32::try_from(number).context("the graph has more than 4294967296 nodes")?;
        }
        let mut links: Vec<[u32; 2]> = edges
            .iter()
            .map(|(from, to)| [numbers[to], numbers[from]])
            .collect();
        links.sort_unstable();
        let mut starts = vec![0; numbers.len() + 1];
        let mut degrees = vec![0; numbers.len()];
        for &[to, from] in &links {
            starts[to as usize + 1] += 1;
            degrees[from as usize] += 1;
        }
        for node in 0..numbers.len() {
            starts[node + 1] += starts[node];
        }
        Ok(Self {
            names: numbers.into_keys().collect(),
            starts,
            sources: links.into_iter().map(|[_, from]| from).collect(),
            degrees,
        })
    }
}

fn print_ranking(program: &PageRank, ranks: &[f64], rounds: usize, change: f64) {
    let PageRank { graph, arguments } = program;
    let mut order: Vec<usize> = (0..ranks.len()).collect();
    // The sort is stable, so ties stay ordered by node id.
    order.sort_by(|&a, &b| ranks[b].total_cmp(&ranks[a]));
    order.truncate(arguments.top);
    let (nodes, links, checksum) = (graph.names.len(), graph.sources.len(), checksum(ranks));
    let top = order.iter().map(|&node| (graph.names[node], ranks[node]));
    if arguments.json {
        let top: Vec<String> = top
            .map(|(name, rank)| format!("    {{\"node\": {name}, \"rank\": {rank:?}}}"))
            .collect();
        let change = match change.is_finite() {
            true => format!("{change:?}"),
            false => "null".to_owned(),
        };
        println!(
            "{{\n  \"nodes\": {nodes}, \"links\": {links}, \"iterations\": {rounds}, \"change\": {change},\n  \
             \"checksum\": \"{checksum:016x}\",\n  \"top\": [\n{}\n  ]\n}}",
            top.join(",\n")
        );
        return;
    }
    println!("{nodes} nodes, {links} links, {rounds} iterations, checksum {checksum:016x}");
    top.for_each(|(name, rank)| println!("{rank:.8} {name}"));
}

/// FNV-1a of the bits of all ranks.
fn checksum(ranks: &[f64]) -> u64 {
    let bytes = ranks.iter().flat_map(|rank| rank.to_bits().to_le_bytes());
    bytes.fold(0xcbf2_9ce4_8422_2325, |sum, byte| {
        (sum ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

fn parse_fraction(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(value) if (0.0..1.0).contains(&value) => Ok(value),
        _ => Err("expected a number in the range [0, 1)".to_owned()),
    }
}

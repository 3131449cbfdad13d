//! End-to-end tests of the `pagerank` example against a simple reference implementation.

use std::collections::BTreeMap;
use std::fmt::Write as _;

const PROGRAM: &str = env!("CARGO_BIN_EXE_pagerank");
const KARATE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/data/karate.txt");

fn pagerank(arguments: &[&str]) -> (Option<i32>, String, String) {
    super::run(PROGRAM, arguments, "")
}

/// Parses the node ranks from the `--json` output.
fn ranks(json: &str) -> BTreeMap<u64, f64> {
    let json: serde_json::Value = serde_json::from_str(json).unwrap();
    let entry = |it: &serde_json::Value| it["node"].as_u64().zip(it["rank"].as_f64()).unwrap();
    json["top"].as_array().unwrap().iter().map(entry).collect()
}

/// Sequential push-based PageRank, with a fixed number of iterations that is enough to converge.
fn reference_ranks(graph: &str, undirected: bool) -> BTreeMap<u64, f64> {
    let mut out: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
    for line in graph.lines().filter(|line| !line.starts_with('#')) {
        let mut ids = line.split_whitespace().map(|id| id.parse().unwrap());
        let (from, to) = (ids.next().unwrap(), ids.next().unwrap());
        out.entry(from).or_default().push(to);
        let back = out.entry(to).or_default();
        back.extend(undirected.then_some(from));
    }
    let nodes = out.len() as f64;
    let mut ranks: BTreeMap<u64, f64> = out.keys().map(|&node| (node, 1.0 / nodes)).collect();
    for _ in 0..200 {
        let mut next: BTreeMap<u64, f64> = out.keys().map(|&node| (node, 0.15 / nodes)).collect();
        for (node, targets) in &out {
            let all: Vec<u64> = out.keys().copied().collect();
            let targets = if targets.is_empty() { &all } else { targets };
            for target in targets {
                *next.get_mut(target).unwrap() += 0.85 * ranks[node] / targets.len() as f64;
            }
        }
        ranks = next;
    }
    ranks
}

#[track_caller]
fn assert_near(found: &BTreeMap<u64, f64>, expected: &BTreeMap<u64, f64>) {
    assert!(found.keys().eq(expected.keys()));
    for (node, rank) in found {
        assert!((rank - expected[node]).abs() < 1e-8, "{node}: {rank}");
    }
}

#[test]
fn karate_club_ranks_match_the_reference() {
    let arguments = ["--undirected", KARATE, "--json", "--top", "34"];
    let found = ranks(&super::output(PROGRAM, &arguments, ""));
    let graph = std::fs::read_to_string(KARATE).unwrap();
    assert_near(&found, &reference_ranks(&graph, true));
    assert!((found.values().sum::<f64>() - 1.0).abs() < 1e-9);
    let leader = found.iter().max_by(|a, b| a.1.total_cmp(b.1)).unwrap();
    assert_eq!(*leader.0, 34);
}

#[test]
fn dangling_nodes_distribute_their_rank() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("graph.txt");
    let graph = "# from to\n7\t100\n7 8\n8 100\n8 7\n2 7\n";
    std::fs::write(&path, graph).unwrap();
    let path = path.to_str().unwrap();
    let stdout = super::output(PROGRAM, &[path, "--json", "--tolerance", "1e-12"], "");
    assert_near(&ranks(&stdout), &reference_ranks(graph, false));
}

#[test]
fn malformed_input_is_reported_with_its_line_number() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("graph.txt");
    for line in ["1 x", "1", "1 2 3", "-1 2"] {
        std::fs::write(&path, format!("# a comment\n1 2\n{line}\n")).unwrap();
        let (code, _, stderr) = pagerank(&[path.to_str().unwrap()]);
        assert_eq!(code, Some(1));
        assert!(stderr.contains("graph.txt:3: expected two"), "{stderr}");
    }
    let (code, ..) = pagerank(&[KARATE, "--damping", "1.5"]);
    assert_eq!(code, Some(2));
}

#[test]
fn result_is_independent_of_worker_count() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("graph.txt");
    let mut graph = String::new();
    for i in 0..20_000u64 {
        writeln!(graph, "{} {}", i % 5_000, i * i * 7919 % 4_999).unwrap();
    }
    std::fs::write(&path, graph).unwrap();
    let arguments = [path.to_str().unwrap(), "--json", "--iterations", "40"];
    super::output_of_team(PROGRAM, &arguments);
}

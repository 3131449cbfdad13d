// The charts at the top of ../../benchmarks.md. They read the ratios in its tables.
// Build them with `typst compile --root . docs/guide/images/benchmarks.typ --format svg`.

#import "../../paper/figures.typ": chart
#import "../../paper/results.typ": benchmark

// `rows` maps each label to a ratio.
#let bars(heading, rows, ticks, title) = {
  let draw(x, y) = for (row, value) in rows.values().enumerate() {
    let bar = rect(width: x(value) - x(0), height: 4mm, fill: rgb("#86b4d9"))
    place(dx: x(0), dy: y(row) - 2mm, bar)
    place(dx: x(0) + 1mm, dy: y(row) - 1mm, str(calc.round(value, digits: 2)))
  }
  let options = (mark: 1, row: 6mm, width: 150mm, label-width: 62mm)
  (strong(heading), chart(rows.keys(), ticks, title, draw, ..options))
}

#set page(width: auto, height: auto, margin: 4mm, fill: white)
#set text(size: 9pt)
#grid(
  row-gutter: 3mm,
  ..bars(
    "Protected jobs against native runs",
    (
      "bwa | samtools": benchmark("executable-jobs-bwa"),
      "make -j2": benchmark("executable-jobs-make"),
      "awk writes a file": benchmark("executable-writes-file"),
      "SQLite transactions": benchmark("executable-writes-sqlite"),
      "tar extracts small files": benchmark("executable-writes-tar"),
    ),
    (0, 0.5, 1, 1.5, 2, 2.5, 3),
    "running time (1 = native; lower is better)",
  ),
  ..bars(
    "Teams of two stations against two native threads",
    (Jacobi: 1 / benchmark("program-jacobi"), FFT: 1 / benchmark("program-fft")),
    (0, 0.5, 1, 1.5, 2, 2.5, 3),
    "running time (1 = native; lower is better)",
  ),
  ..bars(
    "Transactions against peers",
    (
      "in memory, against Redis": benchmark("counters-shm"),
      "replicated, against Redis with a replica": benchmark("replicated-redis"),
      "durable, against PostgreSQL": benchmark("durable-throughput"),
    ),
    (0, 1, 2, 4, 6, 8, 10, 12, 14),
    "commits per second (1 = the peer; higher is better)",
  ),
)

// The README's chart of distributed threads. The data is that of ../how-to/distribute-threads.md.
// Build it with `typst compile --root . docs/guide/images/threads.typ --format svg`.

#import "../../paper/figures.typ": centered, chart

// The speed on two hosts, and that of one native thread.
#let speeds = (
  HPCCG: (0.92, 0.73),
  CloverLeaf: (0.87, 0.59),
  "NPB MG": (0.84, 0.71),
  XSBench: (0.81, 0.43),
  CoMD: (0.74, 0.54),
  "NPB BT": (0.64, 0.53),
  xz: (0.89, 0.50),
  Numba: (0.89, 0.51),
  "Clustal Omega": (0.87, 0.89),
  par2: (0.86, 0.51),
  blastp: (0.80, 0.51),
  hmmsearch: (0.51, 0.55),
  KMeans: (0.47, 0.54),
  "bwa mem": (0.43, 0.51),
)

#let draw(x, y) = for (row, (distributed, single)) in speeds.values().enumerate() {
  let bar = rect(width: x(distributed) - x(0), height: 4mm, fill: rgb("#86b4d9"))
  place(dx: x(0), dy: y(row) - 2mm, bar)
  centered(x(single), y(row), circle(radius: 1.8pt, fill: black))
}

#set page(width: auto, height: auto, margin: 4mm, fill: white)
#set text(size: 9pt)
#let title = "speed on two hosts (1 = two local cores)"
#chart(speeds.keys(), (0, 0.25, 0.5, 0.75, 1), title, draw, mark: 1, row: 6mm)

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
  xz: (0.94, 0.50),
  blastp: (0.92, 0.54),
  "Clustal Omega": (0.85, 0.81),
  Numba: (0.83, 0.51),
  par2: (0.76, 0.62),
  "KMeans, 384-D": (0.86, 0.53),
  "KMeans, 32-D": (0.58, 0.60),
  GROMACS: (0.56, 0.65),
  hmmsearch: (0.48, 0.54),
  "bwa mem": (0.45, 0.58),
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

// The README's chart of distributed threads. The data is that of ../how-to/distribute-threads.md.
// Build it with `typst compile --root . docs/guide/images/threads.typ --format svg`.

#import "../../paper/figures.typ": centered, chart

#let speeds = (
  XSBench: (0.86, 0.85, 1.05),
  CloverLeaf: (0.80, 0.84, 0.74),
  HPCCG: (0.79, 0.79, 0.75),
  "NPB MG": (0.71, 0.81, 0.70),
  CoMD: (0.67, 0.68, 0.69),
  "NPB BT": (0.62, 0.56, 0.62),
)

#let draw(x, y) = for (row, runs) in speeds.values().enumerate() {
  let median = runs.sorted().at(1)
  let bar = rect(width: x(median) - x(0), height: 4mm, fill: rgb("#86b4d9"))
  place(dx: x(0), dy: y(row) - 2mm, bar)
  for run in runs { centered(x(run), y(row), circle(radius: 1.4pt, fill: black)) }
}

#set page(width: auto, height: auto, margin: 4mm, fill: white)
#set text(size: 9pt)
#let title = "speed on two hosts (1 = two local cores)"
#chart(speeds.keys(), (0, 0.25, 0.5, 0.75, 1, 1.1), title, draw, mark: 0.5, row: 6mm)

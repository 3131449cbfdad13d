// The figures. They use shapes and shades of gray instead of colors.

#import "results.typ": *

#let axis-height = 10mm

// Places `body` with its center at (`x`, `y`).
#let centered(x, y, body) = place(
  dx: x - 40mm,
  dy: y - 10mm,
  box(width: 80mm, height: 20mm, align(center + horizon, body)),
)

#let markers = (
  weak: circle(radius: 2.4pt, fill: black),
  sequential: square(size: 4.6pt, fill: white, stroke: 0.7pt),
  transactional: polygon.regular(size: 6.5pt, vertices: 3, fill: luma(150), stroke: 0.5pt),
  (invalidate): rotate(45deg, square(size: 4.2pt, fill: black)),
)

#let legend(names, symbols) = {
  let entry(name, symbol) = box(box(symbol) + h(3pt) + name)
  align(right, names.zip(symbols).map(it => entry(..it)).join(h(9pt)))
}

// Draws a horizontal axis with one row per label. `draw(x, y)` gets functions that map a value to
// its horizontal position, and a row index to its vertical position.
#let chart(
  labels,
  ticks,
  title,
  draw,
  log: false,
  mark: none,
  row: 7mm,
  width: 125mm,
  label-width: 27mm,
) = {
  let scale(value) = if log { calc.ln(value) } else { value }
  let (first, last) = (scale(ticks.first()), scale(ticks.last()))
  let x(value) = {
    let fraction = (scale(value) - first) / (last - first)
    assert(-0.05 < fraction and fraction < 1.05, message: str(value) + " is off the axis: " + title)
    label-width + fraction * (width - label-width - 4mm)
  }
  let (y, bottom) = (index => (index + 0.5) * row, labels.len() * row)
  box(width: width, height: bottom + axis-height, {
    set align(left)
    for tick in ticks {
      let stroke = if tick == mark { 0.7pt + black } else { 0.4pt + luma(205) }
      place(line(start: (x(tick), 0pt), end: (x(tick), bottom), stroke: stroke))
      centered(x(tick), bottom + 2.5mm, str(tick))
    }
    centered((label-width + width) / 2, bottom + 7mm, title)
    for (index, label) in labels.enumerate() {
      let body = box(width: label-width - 3mm, height: row, align(right + horizon, label))
      place(dy: index * row, body)
      if index > 0 {
        place(dy: index * row, line(length: width - 4mm, stroke: 0.3pt + luma(230)))
      }
    }
    draw(x, y)
  })
}

// Plots medians with their confidence intervals. Each row is a label and one estimate, or `none`,
// for each of the `series`.
#let intervals(rows, ticks, title, series: (), ..options) = box({
  set text(size: 8.5pt)
  let symbols = series.map(it => markers.at(it))
  let draw(x, y) = for (index, (_, estimates)) in rows.enumerate() {
    for (number, it) in estimates.enumerate().filter(it => it.last() != none) {
      let at = y(index + (number - (estimates.len() - 1) / 2) * 0.28)
      place(line(start: (x(it.low), at), end: (x(it.high), at), stroke: 0.6pt))
      centered(x(it.median), at, symbols.at(number, default: markers.weak))
    }
  }
  let plot = chart(rows.map(it => it.first()), ticks, title, draw, ..options)
  let names = series.map(it => model-names.at(it))
  if series == () { plot } else { grid(row-gutter: 2mm, legend(names, symbols), plot) }
})

#let speed-figure(..options) = {
  let series = ("sequential", invalidate, "transactional")
  let row(program, name) = (name, series.map(it => slowdown(program, it)))
  intervals(
    programs.pairs().map(it => row(..it)),
    (0.5, 1, 2, 4, 8, 16),
    "running time relative to weak consistency",
    series: series,
    log: true,
    mark: 1,
    row: 8mm,
    ..options,
  )
}

#let recovery-figure(..options) = box({
  set text(size: 8.5pt)
  let stages = ("detection", "restart", "restore", "recomputation")
  let shades = (black, luma(110), luma(190), white)
  let draw(x, y) = for (index, model) in models.enumerate() {
    let start = 0
    for (stage, fill) in stages.zip(shades) {
      let end = start + recovery(model).at(stage + "_ms").median
      let bar = rect(width: x(end) - x(start), height: 4mm, fill: fill, stroke: 0.4pt)
      place(dx: x(start), dy: y(index) - 2mm, bar)
      start = end
    }
  }
  let title = "time from the failure until new progress (ms)"
  grid(
    row-gutter: 2mm,
    legend(stages, shades.map(it => square(size: 6pt, fill: it, stroke: 0.4pt))),
    chart(models.map(it => model-names.at(it)), range(0, 1001, step: 200), title, draw, ..options),
  )
})

#let overhead-figure = {
  let options = (
    nonblocking: "non-blocking",
    blocking: "blocking",
    logging: "message logging",
    snooping: "snooping",
  )
  let value(model, strategy) = {
    let found = select(results.cells, study: "checkpoints", model: model, strategy: strategy)
    if found != () { overhead(model, strategy) }
  }
  let series = ("weak", "sequential", invalidate)
  intervals(
    options.pairs().map(((strategy, name)) => (name, series.map(it => value(it, strategy)))),
    (0.7, 1, 1.5, 2),
    "running time relative to the same model without checkpoints",
    series: series,
    log: true,
    mark: 1,
    row: 8mm,
  )
}

#let snooping-figure = intervals(
  (100, 1000).map(rate => {
    let network = if rate < 1000 { str(rate) + "mbit" } else { "1gbit" }
    ([#rate Mbit/s], (snooping(network + "-shared"),))
  }),
  (0.75, 1, 1.25, 1.5, 1.75),
  "running time relative to no snooping",
  mark: 1,
  width: 75mm,
)

#let logging-figure = intervals(
  (2, 8).map(it => ([#it stations], (logging(it),))),
  (0, 0.5, 1, 1.5),
  "recovery time relative to no logging",
  mark: 1,
  width: 75mm,
)

#let failure-rate-figure = box({
  set text(size: 8.5pt)
  let systems = ("restart", "plurix-failures")
  let symbols = (markers.sequential, markers.weak)
  let model = rect(width: 1.2pt, height: 9pt, fill: luma(110))
  let draw(x, y) = for (index, mtbf) in mtbfs.enumerate() {
    for (number, system) in systems.enumerate() {
      let (at, times) = (y(index + (number - 0.5) * 0.4), completions(system, mtbf))
      let (low, high) = extremes(times)
      place(line(start: (x(low), at), end: (x(high), at), stroke: 0.6pt))
      centered(x(expected(system, mtbf)), at, model)
      centered(x(mean(times)), at, symbols.at(number))
    }
  }
  let labels = mtbfs.map(it => [MTBF #it s])
  let title = "time to completion relative to a native run without failures"
  grid(
    row-gutter: 2mm,
    legend(("starting over", "Plurix", "Daly's model"), symbols + (model,)),
    chart(labels, (0.75, 1, 1.5, 2, 4, 8, 16), title, draw, log: true, mark: 1, row: 11mm),
  )
})

#let simulator-figure = box({
  set text(size: 8.5pt)
  let counts(metric) = (2, 8, 16).map(it => (metric, it))
  let rows = (("time", 2),) + counts("bytes") + counts("messages")
  let draw(x, y) = for (index, (metric, stations)) in rows.enumerate() {
    let limit = if metric == "time" { 0.25 } else { 0.1 }
    let band = rect(width: x(1 + limit) - x(1 - limit), height: 6mm, fill: luma(0, 12%))
    place(dx: x(1 - limit), dy: y(index - 0.5), band)
    for (number, model) in models.enumerate() {
      for it in select(results.validations, model: model, stations: stations) {
        let marker = scale(65%, markers.at(model))
        centered(x(it.at(metric)), y(index + (number - 1) * 0.28), marker)
      }
    }
  }
  let labels = rows.map(((metric, stations)) => [#metric, #stations])
  let title = "simulated value divided by measured value"
  grid(
    row-gutter: 2mm,
    legend(models.map(it => model-names.at(it)), models.map(it => markers.at(it))),
    chart(labels, (0.25, 0.5, 0.75, 1, 1.5, 2, 3), title, draw, log: true, mark: 1, row: 6mm),
  )
})

// The path of modified data in each design, and its path to stable storage.
#let designs-figure = {
  set text(size: 8pt)
  let node(x, y, name, fill: white) = centered(x, y, rect(fill: fill, stroke: 0.6pt, name))
  let arrow(from, to, dash: none) = {
    let angle = calc.atan2((to.first() - from.first()).pt(), (to.last() - from.last()).pt())
    let corner(turn) = (
      to.first() - 5pt * calc.cos(angle + turn),
      to.last() - 5pt * calc.sin(angle + turn),
    )
    place(line(start: from, end: to, stroke: (thickness: 0.7pt, dash: dash)))
    place(polygon(fill: black, to, corner(22deg), corner(-22deg)))
  }
  let panel(title, second, body) = box(width: 51mm, height: 36mm, {
    set align(left)
    centered(25mm, 2mm, strong(title))
    body
    node(7mm, 12mm, "writer")
    node(43mm, 12mm, second)
    node(25mm, 32mm, "page server", fill: luma(220))
  })
  let pages(sent, returned) = {
    arrow((13mm, 11mm), (37mm, 11mm))
    arrow((37mm, 13mm), (13mm, 13mm))
    centered(25mm, 8.5mm, sent)
    centered(25mm, 15.5mm, returned)
    arrow((8mm, 15mm), (19mm, 29mm), dash: "dashed")
    arrow((42mm, 15mm), (31mm, 29mm), dash: "dashed")
    centered(25mm, 23mm, emph("checkpoint"))
  }
  grid(
    columns: 3,
    column-gutter: 2mm,
    panel("Weak (Mome)", "home", pages("diff, at a release", "page, on a miss")),
    panel("Sequential (Kerrighed)", "owner", pages("write request", "page, ownership")),
    panel("Transactional (Plurix)", "reader", {
      arrow((8mm, 15mm), (19mm, 29mm))
      arrow((31mm, 29mm), (42mm, 15mm))
      centered(7mm, 23mm, "commit")
      centered(43mm, 23mm, "update")
    }),
  )
}

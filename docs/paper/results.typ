// Access to the measurements, and the three main findings. The paper contains no measured number
// that does not come from here.

#let results = json("data/results.json")
#let runs = csv("data/runs.csv", row-type: dictionary)
#let simulations = json("data/estimates.json")

// Fails the build unless `holds`. With `--input draft=true`, marks the place instead.
#let claim(holds, statement) = if not holds {
  assert("draft" in sys.inputs, message: "the data contradicts the claim that " + statement)
  text(red)[*(contradicted: #statement)*]
}

#let matches(row, keys) = keys.pairs().all(((key, value)) => row.at(key) == value)
#let select(rows, ..keys) = rows.filter(it => matches(it, keys.named()))

// The summary of one configuration: its verdict, and a median and interval for each metric.
#let cell(study, ..keys) = {
  let found = select(results.cells, ..((study: study, has_failures: false) + keys.named()))
  assert(found.len() == 1, message: "expected one cell for " + study + " " + repr(keys.named()))
  found.first()
}

// The median, with the same confidence interval from order statistics as `plurix compare`.
#let estimate(values) = {
  let (values, count, rank) = (values.sorted(), values.len(), 0)
  let outside(rank) = 2 * range(rank + 1).map(k => calc.binom(count, k)).sum() / calc.pow(2, count)
  while outside(rank + 1) <= 0.05 { rank += 1 }
  let median = (values.at(calc.quo(count - 1, 2)) + values.at(calc.quo(count, 2))) / 2
  (median: median, low: values.at(rank), high: values.at(count - 1 - rank))
}

// Estimates the ratio of `metric` between two configurations, from their runs in the same rounds.
// `common` selects both by columns of runs.csv, and `one` and `other` distinguish them.
#let ratio(common, one, other, metric: it => float(it.work_s)) = {
  let rows(keys) = select(runs, ..((error: "", has_failures: "false") + common + keys))
  let references = rows(other)
  let quotient(run) = select(references, round: run.round).map(it => metric(run) / metric(it))
  estimate(rows(one).map(quotient).flatten())
}

#let convert(it, function) = (
  median: function(it.median),
  low: function(it.low),
  high: function(it.high),
)
#let geometric-mean(values) = calc.exp(values.map(calc.ln).sum() / values.len())
#let extremes(values) = (calc.min(..values), calc.max(..values))

// Formats a number with exactly `digits` decimal places.
#let fixed(value, digits) = {
  let scaled = int(calc.round(calc.abs(value) * calc.pow(10, digits)))
  let all = "0" * calc.max(0, digits + 1 - str(scaled).len()) + str(scaled)
  let sign = if value < 0 and scaled > 0 { "−" } else { "" }
  sign + if digits == 0 { all } else { all.slice(0, -digits) + "." + all.slice(-digits) }
}
#let percent(factor) = fixed(100 * (factor - 1), 0)
#let share(fraction) = fixed(100 * fraction, 0) + "\u{a0}%"
#let milliseconds(value) = fixed(value, 0) + "\u{a0}ms"
#let span(values, digits) = extremes(values).map(it => fixed(it, digits)).dedup().join(" to ")

// A relative running time as a percentage, with its confidence interval.
#let change(it) = [#percent(it.median)~% (#percent(it.low) to #percent(it.high))]

#let programs = (
  jacobi: "Jacobi",
  lu: "LU",
  fft: "FFT",
  radix: "Radix",
  barnes: "Barnes–Hut",
  water: "Water",
)
#let models = ("weak", "sequential", "transactional")

// Running time without checkpoints, relative to weak consistency.
#let slowdown(program, model) = ratio(
  (study: "designs", program: program),
  (model: model),
  (model: "weak"),
)
#let slowdowns(model) = programs.keys().map(it => slowdown(it, model).median)

// The time of one iteration of Jacobi with transactions in the long runs, relative to weak.
#let per-iteration = ratio(
  (study: "checkpoints", strategy: "none"),
  (model: "transactional"),
  (model: "weak"),
  metric: it => float(it.work_s) / int(it.arguments.split().last()),
).median

#let checkpoints(model, strategy) = cell("checkpoints", model: model, strategy: strategy)
#let overhead(model, strategy) = checkpoints(model, strategy).metrics.overhead
#let pause(model, strategy) = checkpoints(model, strategy).metrics.checkpoint_pause_ms.median
#let recovery(model) = cell("failures", model: model, has_failures: true).metrics

// Running time with snooping, relative to non-blocking checkpoints without it.
#let snooping(network) = ratio(
  (study: "snooping", network: network),
  (strategy: "snooping"),
  (strategy: "nonblocking"),
)

// Recovery time with message logging, relative to a global rollback.
#let logging(stations) = ratio(
  (study: "logging", stations: str(stations), has_failures: "true"),
  (strategy: "logging"),
  (strategy: "nonblocking"),
  metric: run => {
    let stages = ("detection_ms", "restart_ms", "restore_ms", "recomputation_ms")
    stages.map(it => float(run.at(it))).sum()
  },
)

// The rows of the table that `cargo xtask gpu-bench` writes into the guide, by strategy.
#let devices = {
  let lines = read("../guide/how-to/gpu.md").split("<!-- Generated").at(1).split("\n")
  let rows = lines.filter(it => it.starts-with("| ")).slice(1)
  let fields(row) = row.split("|").slice(1, -1).map(it => it.trim().replace("`", ""))
  rows.map(fields).map(it => (it.first(), it)).to-dict()
}

// The README repeats these sentences, and the paper checks that it does.
#let findings = (
  "With transactions, Jacobi recovers in "
    + milliseconds(recovery("transactional").recovery_ms.median)
    + ", against "
    + milliseconds(recovery("weak").recovery_ms.median)
    + " for a rollback under weak consistency with a 0.8\u{a0}s checkpoint interval, but short "
    + "runs take "
    + span(slowdowns("transactional"), 1)
    + " times as long, and a long one "
    + fixed(per-iteration, 0)
    + " times.",
  "A non-blocking checkpoint pauses the workers for "
    + milliseconds(pause("weak", "nonblocking"))
    + ", and a blocking one for "
    + milliseconds(pause("weak", "blocking"))
    + ".",
  "Snooping pays only on a slow shared link, and message logging shortens recovery by "
    + share(1 - logging(2).median)
    + " with one station per processor and by "
    + share(1 - logging(8).median)
    + " with four.",
)

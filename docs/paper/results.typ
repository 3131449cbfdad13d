// Access to the measurements, and the main findings. The paper contains no measured number
// that does not come from here.

#let results = json("data/results.json")
#let runs = csv("data/runs.csv", row-type: dictionary)
#let simulations = json("data/estimates.json")
#let applications = read("data/applications.jsonl").trim().split("\n").map(it => json(bytes(it)))

// Fails the build unless `holds`. With `--input draft=true`, marks the place instead.
#let claim(holds, statement) = if not holds {
  assert("draft" in sys.inputs, message: "the data contradicts the claim that " + statement)
  text(red)[*(contradicted: #statement)*]
}

#let matches(row, keys) = keys.pairs().all(((key, value)) => row.at(key, default: none) == value)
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
#let mean(values) = values.sum() / values.len()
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
// The plan's name for invalidate mode with independent checkpoints.
#let invalidate = "invalidate-independent"
#let model-names = (
  weak: "weak",
  sequential: "sequential",
  (invalidate): "invalidate mode",
  transactional: "update mode",
)

// Running time without checkpoints, relative to weak consistency. The modes that send all changed
// data have run with smaller inputs.
#let study-of(model) = if model in ("sequential", invalidate) { "designs" } else { "commits" }
#let slowdown(program, model, ..options) = ratio(
  (study: study-of(model), program: program),
  (model: model),
  (model: "weak"),
  ..options,
)
#let slowdowns(model) = programs.keys().map(it => slowdown(it, model).median)

// The time of one iteration of Jacobi on the small grid, relative to weak consistency.
#let per-iteration(study, model) = ratio(
  (strategy: "none"),
  (study: study, model: model),
  (study: "checkpoints", model: "weak"),
  metric: it => float(it.work_s) / int(it.arguments.split().last()),
)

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

// The ratio in a row of the table that `cargo xtask bench` writes.
#let benchmark(name) = {
  let line = read("../benchmarks.md").split("\n").find(it => it.starts-with("| `" + name + "`:"))
  assert(line != none, message: "benchmarks.md has no row " + name)
  float(line.split(" | ").at(3).split(" (").first())
}

#let single-host = ("xz", "bwa | samtools", "XSBench")
#let distributed = ("HPCCG", "CoMD", "CloverLeaf")
#let recorded = applications.filter(it => it.system == "weak").map(it => it.program).dedup()

// The median of `metric` over the runs of a third-party program.
#let measured(program, system, metric) = {
  estimate(select(applications, program: program, system: system).map(metric)).median
}

// Estimates `key` relative to the run of the `baseline` in the same round.
#let relative(program, system, baseline: "native", key: "time_s") = {
  let rows = select(applications, program: program)
  let reference(run) = select(rows, system: baseline, round: run.round).first().at(key)
  estimate(select(rows, system: system).map(it => it.at(key) / reference(it)))
}

// The median of `key` for the checkpoint that was requested before the loss of a host.
#let requested(program, system, key) = {
  measured(program, system + "-loss", it => it.checkpoints.first().at(key))
}
#let pauses(system) = single-host.map(it => 1000 * requested(it, system, "pause_s"))

// The experiment with random failures.
#let unreliable = "xz under failures"
#let mtbfs = select(applications, system: "restart").map(it => it.mtbf_s).dedup()
#let solve-time = mean(
  select(applications, program: unreliable, system: "native").map(it => it.time_s),
)
#let failure-runs(system, mtbf) = select(applications, system: system, mtbf_s: mtbf)
#let completions(system, mtbf) = failure-runs(system, mtbf).map(it => it.time_s / solve-time)
#let checkpoint-time = measured(unreliable, "plurix", run => {
  estimate(run.checkpoints.map(it => it.latency_s)).median
})

// Daly's expected time to completion, as a multiple of the time without failures or checkpoints.
// A restart is assumed to take as long as a checkpoint.
#let daly(mtbf, interval, cost) = {
  mtbf * calc.exp(cost / mtbf) * (calc.exp((interval + cost) / mtbf) - 1) / interval
}
#let expected(system, mtbf) = if system == "restart" { daly(mtbf, solve-time, 0) } else {
  daly(mtbf, mean(failure-runs(system, mtbf).map(it => it.interval_s)), checkpoint-time)
}

// The README repeats these sentences, and the paper checks that it does.
#let findings = (
  "Transactions that leave their data on the writer, as in the original Plurix, take "
    + fixed(geometric-mean(slowdowns(invalidate)), 1)
    + " times as long as weak consistency, in the geometric mean of six kernels.",
  "Transactions that send all data to the page server are much slower, but Jacobi recovers in "
    + milliseconds(recovery("transactional").recovery_ms.median)
    + ", against "
    + milliseconds(recovery("weak").recovery_ms.median)
    + " for a rollback with a 0.8\u{a0}s checkpoint interval.",
  "A checkpoint pauses the three single-host programs for "
    + span(pauses("plurix"), 0)
    + "\u{a0}ms, against "
    + span(pauses("dmtcp").map(it => it / 1000), 1)
    + "\u{a0}s with DMTCP.",
  "A job that is about twice as long as the mean time between failures takes "
    + fixed(mean(completions("plurix-failures", mtbfs.first())), 1)
    + " times its native time with Plurix, and "
    + fixed(mean(completions("restart", mtbfs.first())), 1)
    + " times if it starts over after each failure.",
)

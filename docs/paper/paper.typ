// See README.md for how to build the paper.

#import "results.typ": *
#import "figures.typ": *

#let title = "Checkpointing and Recovery in Three Designs of Distributed Shared Memory"
#set document(title: title, author: "The Plurix developers", date: none)
#set page(paper: "a4", margin: (x: 24mm, y: 22mm), numbering: "1")
#set text(size: 10pt, lang: "en")
#set par(justify: true)
#set heading(numbering: "1.1")
#show heading: set block(above: 1.4em, below: 0.8em)
#show heading.where(level: 1): set text(size: 12pt)
#show heading.where(level: 2): set text(size: 10.5pt)
#show figure.caption: it => align(left, text(size: 9pt, it))
#show figure.where(kind: table): set figure.caption(position: top)
#set table(stroke: (_, y) => if y == 0 { (bottom: 0.6pt) }, inset: (x: 5pt, y: 3pt))
#show table: set text(size: 8.5pt)
#show table: set par(justify: false)
#show table.cell.where(y: 0): strong

#let readme = read("../../README.md").replace(regex("\s+"), " ")
#for it in findings {
  claim(readme.contains(it.replace("\u{a0}", " ")), "the README states: " + it)
}

#let validations = results.validations.filter(it => it.model in models)
#let within(rows, metric, limit) = rows.filter(it => calc.abs(it.at(metric) - 1) <= limit).len()
#let tally(rows, metric, limit) = [#within(rows, metric, limit) of #rows.len()]
// The datagrams study takes no checkpoints on purpose, so its cells are always marked as too short.
#let is-timed(it) = it.verdict != "oversubscribed" and it.study != "datagrams"
#let timed-cells = results.cells.filter(is-timed)

#align(center)[
  #set par(justify: false)
  #text(size: 16pt, weight: "bold", title)

  The Plurix developers
]

#pad(x: 12mm)[
  *Abstract.* A distributed shared memory (DSM) holds the state of a parallel program, so a
  checkpoint of the DSM suffices to survive a node failure. The cost depends on the consistency
  model, but systems with different models also differ in everything else. We implemented three
  designs in one runtime: weak consistency as in Mome, sequential consistency as in Kerrighed, and
  transactional consistency as in Plurix. We ran six kernels on all three over emulated networks,
  and replayed traces of five third-party programs. #findings.slice(0, 2).join(" ")
  Six unmodified programs survived the silent loss of their host. #findings.slice(2).join(" ")
  The measurements come from one machine with
  #results.machine.processors processors, so they describe mechanisms and not scalability.
]

= Introduction

Parallel programs that run for hours or days must expect a node to fail. The usual remedy is to save
checkpoints and to roll back after a failure @elnozahy2002. A software DSM @li1989 is a convenient
place to do so. It already knows which pages have changed, where their current copies are, and when
the program synchronizes. Many recoverable DSMs exploit this knowledge @morin1997.

The consistency model determines how much a DSM has to do for a checkpoint. If every write is
committed to a server, the server always holds a consistent state, and a failure loses almost
nothing. If writes stay on the node that made them, execution is faster, but the nodes must save
their pages together and repeat their work after a failure. The French–German PROCOPE project
planned to compare these choices on three systems: Plurix @wende2002, Kerrighed @morin2003 and Mome
@jegou2003. They were a standalone operating system, a set of Linux kernel modules and a user-level
library, so a difference in their results could have had many causes.

We carry out that comparison in a single runtime, which is also called Plurix. The models share the
programs, the transport and the storage code, and differ only in their protocols. We ask four
questions. What does each model cost without failures? What do checkpoints add, and how long does a
recovery take? When do the refinements that PROCOPE proposed pay, namely snooping, message logging,
distributed page servers and uncoordinated checkpoints? And what do real applications gain, which
were written without any knowledge of the DSM?

= The three designs

A _station_ is a process that runs some of a program's workers and caches pages of the shared heap.
A _page server_ stores the heap on disk. A program is a sequence of _phases_ that end in barriers.
@designs shows how modified data travels in each design. The designs follow the consistency models
of the original systems, but share no code with them.

#figure(
  designs-figure,
  caption: [In the transactional design, data travels through the page server. In the other two,
    stations exchange pages directly, and contact the page server only for checkpoints (dashed).],
) <designs>

*Weak consistency.* Writes become visible at synchronization operations. Mome lets a process
request other nodes' modifications explicitly. We use home-based lazy release consistency
@keleher1992 @zhou1996 instead, which needs no annotations in a program without data races. A
station that modifies a page keeps an unmodified twin. At a release, it sends the difference to the
page's home, and write notices invalidate the other copies. Several stations can write to one page
concurrently.

*Sequential consistency.* All accesses appear to happen in one order that respects each worker's
program order @lamport1979. We use a write-invalidate protocol @li1989, in which a page has either
one writer or any number of readers. A station must own a page and invalidate its copies before it
writes, so false sharing moves the page back and forth.

*Transactional consistency.* Each phase of a worker is a transaction under optimistic concurrency
control @kung1981. The page server validates it at the granularity of cache lines, and a rejected
transaction is undone and repeated. In _update mode_, a commit carries all changed bytes. The page
server appends them to a write-ahead log (WAL), and forwards them to the stations that cache the
pages. _Invalidate mode_ follows the original Plurix: a commit only announces its changes, and the
data stays on the writer until another station or a checkpoint needs it. Once another station has
requested a page, subsequent commits carry that page's data, which saves a miss in every phase. A
commit then costs one copy of each written page, plus the transfer of the shared ones.

= Checkpointing options

*Coordinated checkpoints.* Under weak and sequential consistency, the stations take a checkpoint at
a barrier. No application data is in flight there, so the state is consistent without a snapshot
protocol @chandy1985. Each station uploads the pages that have changed since the previous
checkpoint. With _blocking_ checkpoints, the workers wait until the pages are on disk. With
_non-blocking_ checkpoints, they continue, and copy a page if they modify it before its upload.
After a failure, all stations roll back, and fetch the checkpoint's pages on demand.

In update mode, the page server already has all committed data. Its checkpoints only allow it to
truncate the WAL, and the failure of a station loses only that station's current phase. In
invalidate mode, the page server collects the modified pages from the stations for each checkpoint.

*Central and distributed page servers.* A central page server receives all uploads over one link.
With distributed page servers, each host stores its own station's pages, and another host stores a
second copy.

*Snooping.* The page server listens to the pages that stations send each other by multicast. For a
checkpoint, a station sends a SHA-256 digest of each page, and uploads only the pages that the
server lacks. A page that changes in every short phase is multicast only about ten times per
interval, because its other versions never reach a checkpoint.

*Message logging.* Each station logs its writes and the order of its synchronization operations in
its own memory, as in sender-based logging @johnson1987. After a failure, only the replacement
recomputes, and the survivors serve its requests by replaying their logs. A write is copied
only when its page leaves the station.

*Independent and communication-induced checkpoints.* In invalidate mode, a station may hold
the only copy of its commits. With _independent_ checkpoints, it writes back only the pages that are
requested. Other stations may then depend on commits that a failure loses, and the whole heap must
roll back. With _communication-induced_ checkpoints @alvisi1999, a station writes back all modified
pages as soon as one of them is requested, which prevents such dependencies. Unless stated
otherwise, invalidate mode uses independent checkpoints.

*Device state.* The memory of a GPU is outside the DSM. A resource can be _re-uploaded_ from a
master copy in the heap, _read back_ at each checkpoint, or rebuilt from a _journal_ of the commands
since an occasional read-back.

= Method

*Programs.* Our kernels are a Jacobi solver and five programs that are modeled on SPLASH-2 @woo1995:
LU factorization, FFT, radix sort, Barnes–Hut and Water. Each is written once, and the model is
chosen when it starts. @real-applications uses other people's programs. A run counts only if its
result equals that of a run without the DSM.

*Platform.* All runs used a virtual machine (#results.machine.hardware). Each station and the
central page server run in a network namespace of their own, and communicate over TCP. Token bucket
filters limit each link, or the sum of all links for a _shared_ network. Unless stated otherwise,
there are two stations with one worker each, and the links carry 1~Gbit/s. Runs with more stations
than processors are used only to count bytes and messages, except in @crossovers, where sharing
processors is the condition that we study.

*Measurements.* The runtime times checkpoint pauses and the stages of a recovery directly. Overheads
are ratios of running times, from runs of about ten seconds that take a checkpoint every second.
This interval is far shorter than one would use in production, and makes the overhead large enough
to measure. To inject a failure into a kernel, we kill a station's process. The WAL is not synced at
each commit, whereas checkpoints are.

*Statistics.* Each round runs all configurations in a new random order, and runs are compared only
within their round. We report medians over at least six rounds. Error bars and ranges in parentheses
are 95~% confidence intervals from order statistics, which for six rounds span all observations. We
claim a difference only if such an interval excludes equality. The experiment has #runs.len() runs,
all of which succeeded. Of its #timed-cells.len() timed
configurations, #timed-cells.filter(it => it.verdict != "conclusive").len() did not reach the
planned duration or precision, which is 10~% to 25~% of the median, because the speed of the virtual
machine varies.
#claim(timed-cells.all(it => it.runs >= 6), "each timed configuration has six runs")
#claim(runs.all(it => it.error == ""), "all runs succeeded")

= Results for the kernels

== Speed without checkpoints

#let traffic(program, model) = slowdown(program, model, metric: it => float(it.bytes_sent)).median
#let times(program, model) = fixed(slowdown(program, model).median, 1)
#let weak-times(study) = span(
  select(results.cells, study: study, model: "weak").map(it => it.metrics.work_s.median),
  1,
)

#figure(
  speed-figure(),
  caption: [Transactions cost less if their data stays on the writer. Under weak consistency, the
    runs take #weak-times("designs")~s. Update mode was measured with smaller inputs, which take
    #weak-times("commits")~s.],
) <speed>

@speed compares the models without checkpoints. In the geometric mean, the kernels take
#fixed(geometric-mean(slowdowns("sequential")), 2) times as long under sequential consistency as
under weak consistency, and #fixed(geometric-mean(slowdowns(invalidate)), 2) times as long with
transactions in invalidate mode. Transactions are competitive for LU, Barnes–Hut and
Water, which compute much for each byte that they write. Two costs remain. A restartable transaction
needs a before-image of each written page. Jacobi does little more than copy its grid, so it takes
#times("jacobi", invalidate) times as long although it sends almost nothing. In addition, shared
data travels through the page server instead of directly. FFT and Radix exchange most of their data,
and so send #span(("fft", "radix").map(it => traffic(it, invalidate)), 1) times as many bytes.
#claim(geometric-mean(slowdowns(invalidate)) <= 1.7, "invalidate mode is competitive")
#for it in ("lu", "barnes", "water") {
  claim(slowdown(it, invalidate).median < 1.5, "transactions are competitive for " + it)
}
#claim(traffic("jacobi", invalidate) < 1, "Jacobi sends almost nothing")

Update mode takes #fixed(geometric-mean(slowdowns("transactional")), 1) times as long as weak
consistency, because every changed byte goes to the page server even if no other station reads it.
LU sends #fixed(traffic("lu", "transactional"), 0) times as many bytes. The slowdown depends on the
data: as Jacobi proceeds, heat reaches more of the grid, and more bytes change. In runs of ten
seconds on a smaller grid, an iteration takes
#fixed(per-iteration("update", "transactional").median, 0) times as long in update mode as under
weak consistency, but only #fixed(per-iteration("checkpoints", invalidate).median, 1) times as long
in invalidate mode.
#claim(per-iteration("checkpoints", invalidate).median <= 3, "the long Jacobi run is competitive")

== Cost of checkpoints

#let added(strategy) = ratio(
  (study: "checkpoints", model: "weak"),
  (strategy: strategy),
  (strategy: "nonblocking"),
)

#figure(
  overhead-figure,
  caption: [The cost of a checkpoint every second for Jacobi, which rewrites its 16~MB between two
    checkpoints.],
) <overheads>

@overheads shows the overhead of each option. Under weak consistency, a blocking checkpoint stops
the workers for #milliseconds(pause("weak", "blocking")), and the 16~MB need about 130~ms on the
page server's link. A non-blocking checkpoint takes #milliseconds(pause("weak", "nonblocking")) from
each worker, for write protection and copies. The pause is not the whole cost, because the upload
competes with the workers for processors and links. The run time changes by
#change(overhead("weak", "blocking")) with blocking checkpoints, and by
#change(overhead("weak", "nonblocking")) with non-blocking ones, so the run times alone do not
separate them. In invalidate mode, checkpoints add #change(overhead(invalidate, "nonblocking")).
#claim(overhead("weak", "blocking").low < overhead("weak", "nonblocking").high, "intervals overlap")
#claim(pause("weak", "blocking") > 5 * pause("weak", "nonblocking"), "blocking pauses are longer")

Distributed page servers pay where the central server's link is the bottleneck. With four hosts,
links of 200~Mbit/s and two copies of each page, a blocking checkpoint of 128~MiB takes
#fixed(benchmark("team-checkpoint-hosts-dedicated"), 2) times as long as with a dedicated central
server. Each link carries a quarter of the data, so 0.25 is the lower bound.
#claim(benchmark("team-checkpoint-hosts-dedicated") < 0.5, "distributed page servers pay")

== Recovery

#figure(
  recovery-figure(),
  caption: [A global rollback spends most of its time on recomputation, which update mode avoids.
    The bars show the median of each stage for Jacobi, with a station killed after 1.5~s and a
    checkpoint interval of 0.8~s.],
) <stages>

#let stage(model, name) = recovery(model).at(name + "_ms").median
#let saved-seconds = (stage("weak", "recovery") - stage("transactional", "recovery")) / 1000

@stages divides the time after a failure into four stages: detecting it, restarting the station,
restoring its pages, and recomputing until the interrupted phase is complete. Detection and restart
together take #span(models.map(it => stage(it, "detection") + stage(it, "restart")), 0)~ms. The
operating system closes the connections of a killed process; a host that fails silently is detected
only by a timeout, which is 2~s by default. Under weak consistency, restoring takes
#milliseconds(stage("weak", "restore")) and recomputing
#milliseconds(stage("weak", "recomputation")).
Recomputation grows with the checkpoint interval. Our failure comes late in an interval; on average,
half an interval is lost. In update mode, the entire recovery takes
#milliseconds(stage("transactional", "recovery")), and does not involve a checkpoint.
#for it in ("weak", "sequential") {
  claim(stage(it, "recomputation") > stage(it, "recovery") / 2, "recomputation dominates")
  claim(recovery(it).recovery_ms.low > recovery("transactional").recovery_ms.high, "it is slower")
}

This advantage must make up for the slower execution. If update mode saves a time $d$ per failure
and slows a program down by a factor $s$, then to first order it pays only if failures are less than
$d slash (s - 1)$ apart. For Jacobi, that is
#fixed(saved-seconds / (slowdown("jacobi", "transactional").median - 1), 2)~s. However, $d$ grows
with the checkpoint interval, and Water's slowdown is not significant. Update mode can therefore pay
for programs that write little.
#claim(slowdown("water", "transactional").low < 1, "Water's slowdown is not significant")

== When snooping and message logging pay <crossovers>

#figure(
  grid(columns: 2, column-gutter: 4mm, snooping-figure, logging-figure),
  caption: [Each refinement pays if the resource that it saves is scarce. Left: snooping on a
    shared network, with a checkpoint every 0.5~s. Right: message logging with 2 and 8 stations on
    #results.machine.processors processors at 10~Gbit/s, with a failure after 1.5~s, before the
    first checkpoint. Both use Barnes–Hut under weak consistency.],
) <crossover>

#let datagrams(network) = cell("datagrams", network: network, strategy: "snooping").metrics.overhead
#let snooped = cell("snooping", network: "100mbit-shared", strategy: "snooping").metrics

Snooping saves bandwidth and spends processor time on datagrams and digests. It can only capture
pages that another station reads. In Barnes–Hut, each station reads the whole tree, and the page
server snoops #share(snooped.snooped_pages.median / snooped.checkpoint_pages.median) of the
checkpointed pages. On a shared 100~Mbit/s network like those of the original Plurix, this changes
the run time by #change(snooping("100mbit-shared")). At 1~Gbit/s, the change is
#change(snooping("1gbit-shared")), so the crossover lies between these rates (@crossover). The
stations of Jacobi exchange only boundary rows, so snooping saves almost nothing. In runs
that take no checkpoint, it has no measurable cost there, although the interval is wide:
#change(datagrams("1gbit")).
#claim(datagrams("1gbit").median <= 1.15, "snooping is cheap without checkpoints")
#claim(snooping("100mbit-shared").high < 1, "snooping pays at 100 Mbit/s")
#claim(snooping("1gbit-shared").low > 1, "snooping costs time at 1 Gbit/s")

#let logging-cost = ratio(
  (study: "logging", stations: "2"),
  (strategy: "logging"),
  (strategy: "nonblocking"),
)

Message logging saves the survivors' processor time. The replacement must still repeat all phases
since the checkpoint, so it gains most if it can use the processors that the survivors leave idle.
With a processor for each station, logging changes the recovery time by #change(logging(2)). With
eight stations on the same processors, the change is #change(logging(8)), and only this gain
is significant. Without failures, logging
changes the run time of Barnes–Hut by #change(logging-cost) and that of Jacobi by
#change(added("logging")), relative to non-blocking checkpoints alone. Neither change is
significant, but the intervals are too wide to show that logging is free.
#for it in (logging-cost, added("logging")) {
  claim(it.low < 1 and 1 < it.high, "the cost of logging is not significant")
}
#claim(logging(8).high < 1 and 1 < logging(2).high, "only the gain with 8 stations is significant")

== Independent and communication-induced checkpoints

#let delays(model) = {
  let stages = ("detection_ms", "restart_ms", "restore_ms")
  let failures = select(runs, study: "failures", model: model, has_failures: "true")
  failures.map(run => stages.map(it => float(run.at(it))).sum())
}
#let modeled(strategy, metric) = {
  let cases = select(simulations, study: "simulator", network: none, stations: 16)
  cases.map(it => select(it.estimates, strategy: strategy).first().at(metric))
}

The speed of invalidate mode depends on independent checkpoints. A program that communicates in
every phase induces a checkpoint in every phase, so induced checkpoints send all changed data, as
update mode does. With them, the kernels take #fixed(geometric-mean(slowdowns("invalidate")), 1)
times as long as under weak consistency. In return, a failure loses only commits that no other
station has seen. With independent checkpoints, it usually rolls the whole heap back to the last
checkpoint, as under weak consistency. With either policy, the replacement had restored its state
#span(delays(invalidate) + delays("invalidate"), 0)~ms after the failure.
#claim(
  geometric-mean(slowdowns("invalidate")) > 0.8 * geometric-mean(slowdowns("transactional")),
  "induced checkpoints are about as slow as update mode",
)
#claim(calc.max(..delays(invalidate), ..delays("invalidate")) < 1000, "no recovery stalls")

#let losses = modeled("independent", "work_lost")
#let coordinated = calc.min(..modeled("coordinated", "work_lost"))

The weak and sequential designs have only coordinated checkpoints, so we evaluate the alternatives
there on traces of the six kernels. With 16 stations, 20 checkpoints each and 100 sampled failures,
a coordinated rollback loses #span(modeled("coordinated", "work_lost"), 1) checkpoint intervals of
work. Independent checkpoints lose less than that in
#losses.filter(it => it < coordinated).len() of the programs, but #fixed(calc.max(..losses), 1)
intervals in Jacobi, where one rollback forces another: the domino effect @elnozahy2002. A protocol
that piggybacks checkpoint numbers on messages to induce checkpoints limits the loss to
#fixed(calc.max(..modeled("induced", "work_lost")), 1) intervals, but a station then takes up to
#fixed(calc.max(..modeled("induced", "checkpoints")), 0) checkpoints. These figures follow from
the dependencies in the traces alone, and assume no timing model.
#let jacobi = select(simulations, network: none, stations: 16, program: "jacobi").first()
#let worst = select(jacobi.estimates, strategy: "independent").first().work_lost
#claim(worst == calc.max(..losses) and worst > 2, "Jacobi suffers from the domino effect")

== Device state

#let device(strategy, column) = float(devices.at(strategy).at(column).split(" ").first())

#figure(
  table(
    columns: 6,
    align: (left, left, right, right, right, right),
    table.header[Strategy][Workload][Speed][Pause][Bytes][Recovery],
    ..for row in devices.values() { (0, 1, 3, 4, 6, 7).map(it => row.at(it).split(" (").first()) },
  ),
  caption: [A journal trades small checkpoints for a slow recovery. Speed is relative to the same
    program without Plurix, with a checkpoint every 250~ms; it varies by about 25~% between runs, so
    its differences are not significant. Pause and bytes are per checkpoint.
    Medians of three runs with one station, on a software device.],
) <gpu>

@gpu compares the three device strategies. Re-upload needs no checkpoint data, but applies only to
resources that the device does not write. For a stencil whose grid stays on the device, the journal
writes only #share(device("journal", 6) / device("read-back", 6)) as many bytes as read-back. In
return, the device must repeat all commands since the last read-back, and recovery takes
#fixed(device("journal", 7) / device("read-back", 7), 0) times as long. A replay is also exact only
on the same device and driver. We used Mesa's software Vulkan driver, so only the byte counts carry
over to real hardware.
#claim(device("re-upload", 6) == 0, "re-upload saves no data")
#claim(device("journal", 6) < device("read-back", 6), "a journal is smaller")
#claim(device("journal", 7) > device("read-back", 7), "a journal recovers more slowly")

== Accuracy of the simulator

#let fitted = select(validations, study: "simulator")
#let held-out = select(validations, study: "held-out")
#let timed(rows) = rows.filter(it => it.time != none)
#let misses = for metric in ("bytes", "messages") {
  let outside = validations.filter(it => calc.abs(it.at(metric) - 1) > 0.1)
  outside.map(it => it.at(metric + "_variation"))
}

#figure(
  simulator-figure,
  caption: [Most predictions are within the intended tolerances (gray bands), but some are off by a
    factor of three. Each point is one program, model and network, including the held-out programs.
    Each row names a quantity and a number of stations.],
) <validation>

To study larger clusters, Plurix replays recorded traces through the real protocol code in virtual
time. We aimed for errors of at most 10~% in bytes and messages, and 25~% in time. @validation
compares the predictions with the medians of real runs, and shows that the simulator meets this aim
only in part. For the six programs with which we developed it and fitted its processor costs, bytes
are within the tolerance in #tally(fitted, "bytes", 0.1) cases, messages in
#tally(fitted, "messages", 0.1), and times in #tally(timed(fitted), "time", 0.25). As an independent
test, we held out three programs: successive over-relaxation, matrix multiplication and a
traveling-salesman search (TSP). For them, the counts are only #tally(held-out, "bytes", 0.1),
#tally(held-out, "messages", 0.1) and #tally(timed(held-out), "time", 0.25). Overall, predictions
range from #span(validations.map(it => it.bytes), 2) times the measured value for bytes, from
#span(validations.map(it => it.messages), 2) for messages, and from
#span(timed(validations).map(it => it.time), 2) for times.
#claim(within(validations, "bytes", 0.1) > validations.len() / 2, "most bytes are accurate")
#claim(within(validations, "messages", 0.1) > validations.len() / 2, "most messages are accurate")
#claim(
  within(held-out, "bytes", 0.1) / held-out.len() < within(fitted, "bytes", 0.1) / fitted.len(),
  "the simulator is less accurate for the held-out programs",
)

Traffic depends on races for pages and locks. In #misses.filter(it => it > 0.1).len() of the
#misses.len() misses for bytes and messages, the confidence interval of the real runs is itself
wider than the tolerance. The traces are another source of error: they record the ranges that a
program borrows, and not which bytes it accesses or in which order. A trace also fixes the division
of work, which in TSP depends on timing. The simulator overestimates the time of TSP most, and
underestimates that of Radix most. We therefore base no finding on these predictions, and the tool
marks predictions outside the tested cases.
#let by-error = timed(validations).sorted(key: it => it.time).map(it => it.program)
#claim(by-error.first() == "radix" and by-error.last() == "tsp", "these have the largest errors")

= Results for real applications <real-applications>

Plurix also runs unmodified executables. It checkpoints their processes and files, and can
distribute the threads of a program over several stations, with a coherence protocol that it chooses
for each page.

== Overhead and the loss of a host

#let system-names = (plurix: "Plurix", dmtcp: "DMTCP")
#let third-party = single-host + distributed
#let overheads(names, system) = names.map(it => relative(it, system).median)
#let losses = select(applications, system: "plurix-loss")
#let default-runs = select(applications, system: "plurix").filter(it => it.program in third-party)
#let checkpoint-count(run) = run.checkpoints.len()
#let unprotected = default-runs.filter(it => checkpoint-count(it) == 0)
#let executable-variation(program) = {
  let times = select(applications, program: program, system: "native").map(it => it.time_s)
  100 * (calc.max(..times) / calc.min(..times) - 1)
}
#let with-range(it) = [#fixed(it.median, 2) (#fixed(it.low, 2)–#fixed(it.high, 2))]

#figure(
  table(
    columns: 8,
    align: (left, right, left) + (right,) * 5,
    table.header[Program][Native (s)][System][Time][Checkpoints][Pause (ms)][Size (MB)][Time with a
      failure],
    ..for program in third-party {
      for system in ("plurix", "dmtcp").slice(0, if program in distributed { 1 } else { 2 }) {
        let native = fixed(measured(program, "native", it => it.time_s), 0)
        if system == "plurix" { (program, native) } else { ([], []) }
        (system-names.at(system), with-range(relative(program, system)))
        (span(select(applications, program: program, system: system).map(checkpoint-count), 0),)
        (fixed(1000 * requested(program, system, "pause_s"), 0),)
        (fixed(requested(program, system, "bytes") / 1e6, 0),)
        (with-range(relative(program, system + "-loss")),)
      }
    },
  ),
  caption: [Unmodified programs. Times are relative to a native run in the same round, as the mean
    and the range of two rounds. The last three programs run their two OpenMP threads on two
    hosts. Pause and size are those of the requested checkpoint.],
) <third-party>

@third-party covers the compressor xz, a pipeline that aligns and sorts DNA reads, and four proxy
applications from high-performance computing. Plurix runs with its default settings on three hosts,
which are network namespaces without a bandwidth limit. It encrypts its traffic, and stores each
checkpoint on two hosts. DMTCP @ansel2009 takes checkpoints at the same times, and writes one
uncompressed local copy. In a further run, with a job directory, we request a checkpoint after 35~%
of the native time, and disconnect the program's host after 70~%, so that its peers receive no TCP
reset. DMTCP does not detect failures, so we kill its program and restart it immediately.

With default settings, the first three programs take #span(overheads(single-host, "plurix"), 2)
times their native time under Plurix, and #span(overheads(single-host, "dmtcp"), 2) times under
DMTCP. Two rounds cannot separate these figures from each other or from 1, because even the two
native runs of a program differ by #span(third-party.map(executable-variation), 0)~%. The pauses differ
clearly, because DMTCP stops the program while it writes. The distributed programs take
#span(overheads(distributed, "plurix"), 2) times as long as with two native threads. By default,
Plurix spaces checkpoints so that they cost 3~% of the run time. Programs with much memory can
therefore finish before their first one, as #unprotected.len() of these #default-runs.len() runs
did, and XSBench takes its only one while it starts. A failure without our request would have lost
nearly all of their work.
#for it in select(default-runs, program: "XSBench") {
  claim(it.checkpoints.map(it => it.at_s < 5) == (true,), "XSBench has one early checkpoint")
}
#claim(calc.max(..pauses("plurix")) < calc.min(..pauses("dmtcp")), "Plurix pauses less")
#for it in unprotected {
  claim(requested(it.program, "plurix", "bytes") > 5e8, it.program + " has much memory")
}

#let downtimes(names) = span(names.map(it => measured(it, "plurix-loss", it => it.downtime_s)), 1)

All #losses.len() runs with a silent host loss resumed from a checkpoint and gave the native result.
The small programs were running again after #downtimes(single-host.slice(0, 2))~s, of which 2~s are
the failure timeout. XSBench and HPCCG, with more than 2~GB each, needed
#downtimes(("XSBench", "HPCCG"))~s. A failure costs the distributed programs most, because their
threads occupy both processors, which must also store, restore and re-replicate the checkpoint.
#claim(applications.all(it => it.is_correct), "all runs of third-party programs are correct")
#claim(losses.all(it => it.downtime_s != none), "all runs resumed from a checkpoint")
#for it in ("XSBench", "HPCCG") {
  claim(requested(it, "plurix", "bytes") > 2e9, it + " has more than 2 GB")
}

== Time to completion under random failures

#let deviations(system) = mtbfs.map(it => mean(completions(system, it)) / expected(system, it))

#figure(
  failure-rate-figure,
  caption: [The time to complete a job of #fixed(solve-time, 0)~s, against the mean time between
    failures (MTBF). Markers are the means of #completions("restart", mtbfs.first()).len() runs, and
    lines are their ranges. Both systems suffer the same failures.],
) <failure-rate>

For @failure-rate, we kill xz at the times of a Poisson process. Without Plurix, it starts over.
With Plurix, it takes checkpoints at Young's interval $tau = sqrt(2 delta M)$ @young1974, where
$delta$ is the measured duration of a checkpoint, here #milliseconds(1000 * checkpoint-time), and
$M$ is the MTBF. Daly's model @daly2006 expects a job of length $T$ to take
$T M e^(R slash M) (e^((tau + delta) slash M) - 1) slash tau$. We assume a restart time of
$R = delta$, and fit no parameter. The measured means are #span(deviations("plurix-failures"), 2)
times the expected values. Starting over is expected to take $M (e^(T slash M) - 1)$, which grows
exponentially with the job's length. These runs vary much more, and their means are
#span(deviations("restart"), 2) times that value. According to the model, a job of three days with
one failure per day takes
#fixed(3 * daly(1, 3, 0), 0) days without checkpoints, and
#fixed(3 * daly(1440, calc.sqrt(2 * 1440), 1), 1) days with checkpoints that last a minute.
#claim(deviations("plurix-failures").all(it => calc.abs(it - 1) < 0.15), "Daly's model holds")

== Replayed traces

#let replayed = ("sequential", invalidate, "transactional")
#let replay(program, model, key) = relative(program, model, baseline: "weak", key: key)

#figure(
  table(
    columns: 5,
    align: (left,) + (right,) * 4,
    table.header([Program], ..(("weak",) + replayed).map(it => model-names.at(it))),
    ..for program in recorded {
      (program.trim(" trace"),)
      for model in ("weak",) + replayed {
        let median(key) = measured(program, model, it => it.at(key))
        ([#fixed(median("time_s"), 2) s, #fixed(median("bytes") / 1e6, 0) MB],)
      }
    },
  ),
  caption: [Time and traffic of replayed traces on two stations, as medians of six runs. A replay
    omits the computation.],
) <replays>

An unmodified program cannot run as transactions. To compare the models on real access patterns, we
recorded four programs from SPLASH-3 @sakalis2016 and the OpenMP program HPCCG, and replayed each
trace under every model (@replays). The recorder notes which pages each thread reads and writes
between two barriers. Sequential consistency sends
#span(recorded.map(it => replay(it, "sequential", "bytes").median), 1) times as many bytes as weak
consistency, because a write moves a whole page instead of a diff.
#claim(recorded.all(it => replay(it, "sequential", "bytes").median > 1), "it sends more bytes")

A trace lacks locks, the order of accesses within a phase, and the bytes that were accessed. The
player writes one cache line per worker and page. It therefore reproduces false sharing, but not
transaction conflicts, and it understates the data that diffs and commits carry. This favors update
mode most, which is why it looks better here than in @speed. Traces can show a program's sharing
pattern, but cannot rank the models.

= Choosing a configuration

@decisions summarizes the results as advice. The first row is the default of Plurix.

#figure(
  table(
    columns: (1.2fr, 1fr, 1.2fr),
    align: left,
    table.header[If][Choose][At this cost],
    [the program has no data races],
    [weak consistency with non-blocking checkpoints],
    [a failure loses up to one interval on all stations],

    [it relies on the order of unsynchronized accesses],
    [sequential consistency],
    [#span(slowdowns("sequential"), 1) times the running time],

    [it needs serializable, restartable transactions],
    [invalidate mode],
    [#span(slowdowns(invalidate), 1) times the running time; a failure loses commits],

    [no commit may be lost, and the program writes little],
    [update mode],
    [#span(slowdowns("transactional"), 1) times the running time, or more in long runs],

    [the page server's link is the bottleneck, or checkpoints must survive the loss of a disk],
    [distributed page servers],
    [each page is written twice],

    [the network is shared and as slow as 100~Mbit/s, and stations read most of each other's pages],
    [snooping],
    [processor time for every page transfer],

    [a replacement will share processors with survivors, and phases are long],
    [message logging],
    [memory and time for the log; phases must be deterministic],

    [a GPU only reads a resource], [re-upload], [a master copy in the heap],
    [a GPU computes a resource], [read-back], [its size in every checkpoint],
    [that is too much data], [a journal], [a recovery that repeats many intervals],
  ),
  caption: [Which configuration to choose.],
) <decisions>

= Related work

Frenz et al. @frenz2005 compared the performance of Kerrighed and Plurix, and found strong
consistency competitive, as we do for invalidate mode. Badrinath et al. @badrinath2003 added
checkpointing and recovery to Kerrighed. Morin and Puaut @morin1997 survey recoverable DSMs, and
Elnozahy et al. @elnozahy2002 survey rollback recovery in general. Our contribution is to hold the
implementation constant while the model and the checkpointing protocol vary.

Elnozahy, Johnson and Zwaenepoel @elnozahy1992 showed for message passing that incremental and
copy-on-write checkpoints matter more than the cost of coordination, and our pause times agree.
Costa et al. @costa1996 added logging to TreadMarks @amza1996 at almost no cost in time. Our log
must note every written page in every phase, and our runs are too noisy to confirm their result.
Recent DSMs such as Argo @kaxiras2015 concentrate on the scalability of coherence.

Outside DSM, DMTCP @ansel2009 checkpoints unmodified distributed programs at user level, and SCR
@moody2010 stores checkpoints on the compute nodes, as our distributed page servers do. CheCUDA
@takizawa2009 copies device memory to the host at a checkpoint, which corresponds to read-back.

= Threats to validity

*One small machine.* All stations and page servers share #results.machine.processors virtual
processors and one disk. This overstates the cost of every option that uses processor time outside
the workers, in particular snooping, distributed page servers and transactional commits. On
dedicated hosts, the crossover for snooping may lie at a higher bandwidth. We could not measure
speed-ups, or the bottleneck that a central page server becomes with many stations. The experiment
plan also accepts real hosts, but we have tested that only with network namespaces as hosts.

*Emulated networks.* The emulation limits bandwidth but adds no propagation delay, loss or
collisions, and its traffic is not encrypted. Low latency favors sequential consistency, which
waits for more round trips.

*Programs.* We wrote the kernels ourselves. They are regular and have little false sharing, and the
real applications ran on all models only as traces. Each checkpointing option was measured with one
or two kernels, and the crossovers only under weak consistency. For weak and sequential consistency,
uncoordinated checkpoints were only simulated. All runs are far shorter than the jobs that need
checkpoints.

*Implementations.* We compare our implementations of three designs, and not the original systems.
The original Plurix ran without an underlying operating system, and its commits may have been
cheaper than ours.

*Statistics.* Running times on a virtual machine vary, and six rounds give wide intervals. They are
not corrected for multiple comparisons. We chose the conditions in @crossovers after pilot runs.

= Conclusion

The cost of transactions depends on where committed data is kept. Transactions that
send all data to the page server recover almost immediately, but are too slow for programs that
write much. Transactions that leave their data on the writer, as the original Plurix did, come
within a small factor of weak consistency, and like it pay at checkpoints and after failures. The
refinements that were designed for the clusters of twenty years ago still work, but pay mainly where
bandwidth or processors are scarce. Unmodified programs can be protected with short pauses, and
their time to completion follows Daly's model. The source of this paper, its data and the commands
that repeat the experiments are part of the Plurix repository.

#{
  set text(size: 8.5pt)
  bibliography("references.bib", title: "References", style: "ieee")
}

#heading(numbering: none)[Appendix: measurements]

The tables give medians, and confidence intervals in parentheses. A dagger marks a configuration
that did not reach the planned precision. The file `data/runs.csv` has every run with
its command line, and `data/results.json` has every comparison with the simulator.

#let entry(it, metric, digits) = if metric in it.metrics {
  let (median, low, high) = it.metrics.at(metric)
  [#fixed(median, digits) (#fixed(low, digits)–#fixed(high, digits))]
} else [–]
#let dagger(it) = if it.verdict != "conclusive" [~†]
#let median(it, metric) = if metric in it.metrics {
  fixed(it.metrics.at(metric).median, 0)
} else [–]
#let model-name(model) = model-names.at(model, default: "invalidate, induced")

#let variants = (
  designs: ("weak", "sequential", invalidate),
  commits: ("weak", "transactional", "invalidate"),
)
#figure(
  table(
    columns: 7,
    align: (left,) + (right,) * 6,
    table.header([Program], ..variants.values().flatten().map(model-name)),
    ..for (program, name) in programs {
      (name,)
      for (study, models) in variants {
        let cells = models.map(it => cell(study, program: program, model: it))
        cells.map(it => entry(it, "work_s", 1) + dagger(it))
      }
    },
  ),
  caption: [Running time in seconds without checkpoints, for the large inputs (left) and the small
    ones (right).],
)

#figure(
  table(
    columns: 9,
    align: (left,) * 3 + (right,) * 6,
    table.header[Program][Model][Option][Stations][Detect][Restart][Restore][Recompute][Total],
    ..for it in select(results.cells, has_failures: true) {
      (it.program, model-name(it.model), it.strategy, str(it.stations))
      ("detection_ms", "restart_ms", "restore_ms", "recomputation_ms").map(name => median(it, name))
      (entry(it, "recovery_ms", 0) + dagger(it),)
    },
  ),
  caption: [Stages of a recovery, in milliseconds. The runtime does not time recomputation in
    invalidate mode.],
)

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
  transactional consistency as in Plurix. We ran six programs on all three over emulated networks.
  For two of them, we timed checkpoints and each stage of a recovery inside the runtime.
  #findings.join(" ") We recommend weak consistency with coordinated, non-blocking checkpoints as
  the default. The measurements come from one machine with #results.machine.processors processors,
  so they describe mechanisms and not scalability.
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
programs, the transport and the storage code, and differ only in their protocols. We ask three
questions. What does each model cost without failures? What do checkpoints add, and how long does a
recovery take? Under which conditions do the refinements that PROCOPE proposed pay, namely snooping,
message logging, distributed page servers and uncoordinated checkpoints? We also compare three ways
to recover the state of a GPU, and report how well a trace-driven simulator predicts the real runs.

= The three designs

A _station_ is a process that runs some of a program's workers and caches pages of the shared heap.
A _page server_ stores the heap on disk. A program is a sequence of _phases_ that end in barriers.
@designs shows how modified data travels in each design. The designs follow the consistency models
of the original systems, but share no code with them.

#figure(
  designs-figure,
  caption: [Only the transactional design sends every write to the page server. In the other two,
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
control @kung1981. The station sends its read set and its changed bytes to the page server, which
validates them at the granularity of cache lines, appends them to a write-ahead log (WAL), and
forwards them to the stations that cache the pages. A rejected transaction is undone and repeated.
We also implement an _invalidate_ variant that is closer to the original Plurix: a commit only
announces its changes, and the data stays on the station until it is needed elsewhere.

= Checkpointing options

*Coordinated checkpoints.* Under weak and sequential consistency, the stations take a checkpoint at
a barrier. No application data is in flight there, so the state is consistent without a snapshot
protocol @chandy1985. Each station uploads the pages that have changed since the previous
checkpoint. With _blocking_ checkpoints, the workers wait until the pages are on disk. With
_non-blocking_ checkpoints, they continue, and copy a page if they modify it before its upload.
After a failure, all stations roll back, and fetch the checkpoint's pages on demand.

In the transactional design, the page server already has all committed data. Its checkpoints only
allow it to truncate the WAL, and it can also build them from the WAL in the background. After the
failure of a station, only that station's current phase is repeated.

*Central and distributed page servers.* A central page server receives all uploads over one link.
With distributed page servers, each host stores its own station's pages, and another host stores a
second copy.

*Snooping.* The page server listens to the pages that stations send each other by multicast. For a
checkpoint, a station sends a SHA-256 digest of each page, and uploads only the pages that the
server lacks.

*Message logging.* Each station logs its writes and the order of its synchronization operations in
its own memory, as in sender-based logging @johnson1987. After a failure, only the replacement
recomputes, and the survivors serve its requests by replaying their logs. Our first implementation
copied every written byte at every barrier. The present one copies a write only when its page leaves
the station, and discards writes that are overwritten before that.

*Independent and communication-induced checkpoints.* In the invalidate variant, a station may hold
the only copy of its commits. With _independent_ checkpoints, it writes back only the pages that are
requested. Other stations may then depend on commits that a failure loses, and the whole heap must
roll back. With _communication-induced_ checkpoints @alvisi1999, a station writes back all modified
pages as soon as one of them is requested, which prevents such dependencies.

*Device state.* The memory of a GPU is outside the DSM. A resource can be _re-uploaded_ from a
master copy in the heap, _read back_ at each checkpoint, or rebuilt from a _journal_ of the commands
since an occasional read-back.

= Method

*Programs.* We use a Jacobi solver and five programs that are modeled on SPLASH-2 @woo1995: LU
factorization, FFT, radix sort, Barnes–Hut and Water. Each is written once, and the model is chosen
when it starts. Two further programs use OpenMP and are compiled with GCC, without any reference to
Plurix. Three more programs only serve to test the simulator. A run counts only if its result equals
that of a run without the DSM.

*Platform.* All runs used a virtual machine (#results.machine.hardware). Each station and the
central page server run in a network namespace of their own, and communicate over TCP. Token bucket
filters limit each link, or the sum of all links for a _shared_ network. Unless stated otherwise,
there are two stations with one worker each, and the links carry 1~Gbit/s. Runs with more stations
than processors are used only to count bytes and messages, except in @crossovers, where sharing
processors is the condition that we study.

*Measurements.* The runtime times checkpoint pauses and the stages of a recovery directly. Overheads
are ratios of running times, from runs that are sized to last at least ten seconds and that take a
checkpoint every second. This interval is far shorter than one would use in production, and makes
the overhead large enough to measure. To inject a failure, we kill a station's process; page servers
never fail. The WAL is not synced at each commit, whereas checkpoints are.

*Statistics.* Each round runs all configurations in a new random order, and runs are compared only
within their round. We report medians over at least six rounds. Error bars and ranges in parentheses
are 95~% confidence intervals from order statistics, which for six rounds span all observations. We
claim a difference only if such an interval excludes equality. The experiment has #runs.len() runs,
all of which succeeded. Of its #timed-cells.len() timed
configurations, #timed-cells.filter(it => it.verdict != "conclusive").len() did not reach the
planned duration or precision, which is 10~% to 25~% of the median; the appendix marks those that it
lists.
#claim(timed-cells.all(it => it.runs >= 6), "each timed configuration has six runs")
#claim(runs.all(it => it.error == ""), "all runs succeeded")

= Results

== Speed without checkpoints

#let traffic(program) = ratio(
  (study: "designs", program: program),
  (model: "transactional"),
  (model: "weak"),
  metric: it => float(it.bytes_sent),
).median

#figure(
  speed-figure(),
  caption: [Transactions at least double the median running time of the four programs that rewrite
    their data in every phase. Sequential consistency stays close to weak consistency.],
) <speed>

@speed compares the models without checkpoints. In the geometric mean, the programs take
#fixed(geometric-mean(slowdowns("sequential")), 2) times as long under sequential consistency as
under weak consistency, and #fixed(geometric-mean(slowdowns("transactional")), 1) times as long with
transactions. Sequential consistency does well because each worker writes mostly to its own pages.
One cost of transactions is the volume of their commits, which we did not separate from the
processor time for tracking and validating them. LU sends #fixed(traffic("lu"), 0) times as
many bytes as under weak consistency, because every changed byte goes to the page server even if no
other station reads it. Barnes–Hut and Water compute much for each byte that they write, and take
only #span(("barnes", "water").map(it => slowdown(it, "transactional").median), 1) times as long.
The slowdown also depends on the data. As Jacobi proceeds, heat reaches more of the grid, and more
bytes change. In the ten-second runs of the next section, which use a smaller grid, an iteration
takes #fixed(per-iteration, 0) times as long with transactions as in the corresponding weak run.
#claim(per-iteration > slowdown("jacobi", "transactional").high, "long runs are slower still")
#for it in ("jacobi", "lu", "fft", "radix") {
  let (median, low) = slowdown(it, "transactional")
  claim(median > 2 and low > 1, it + " takes at least twice as long with transactions")
}
#claim(calc.max(..slowdowns("sequential")) < 2, "sequential consistency stays close to weak")

== Cost of checkpoints

#figure(
  overhead-figure,
  caption: [For Jacobi, which rewrites its 16~MB between two checkpoints, snooping is by far the
    most expensive option. The transactional model has already
    paid for fault tolerance in @speed.],
) <overheads>

@overheads shows the overhead of each option. Under weak consistency, a blocking checkpoint stops
the workers for #milliseconds(pause("weak", "blocking")). The 16~MB need about 130~ms
on the page server's link, which would explain most of that. A non-blocking checkpoint takes
#milliseconds(pause("weak", "nonblocking")) from
each worker, for write protection and copies. Under sequential consistency, the pauses are
#milliseconds(pause("sequential", "blocking")) and
#milliseconds(pause("sequential", "nonblocking")).
The pause is not the whole cost, because the upload competes with the workers for processors and
links. Under weak consistency, the run time grows by #change(overhead("weak", "blocking")) with
blocking checkpoints, and by #change(overhead("weak", "nonblocking")) with non-blocking ones. These
intervals overlap, so the run times alone are inconclusive. Under transactional consistency,
non-blocking checkpoints have no measurable cost. The run time even changes by
#change(overhead("transactional", "nonblocking")), for a reason that we did not investigate.
#claim(overhead("weak", "blocking").low < overhead("weak", "nonblocking").high, "intervals overlap")
#claim(overhead("transactional", "nonblocking").high < 1, "they even shorten the run")
#for model in ("weak", "sequential") {
  claim(pause(model, "blocking") > 5 * pause(model, "nonblocking"), "blocking pauses are longer")
  let others = ("nonblocking", "blocking", "distributed", "logging").map(it => overhead(model, it))
  claim(others.all(it => it.high < overhead(model, "snooping").low), "snooping costs the most")
}

#let added(strategy) = ratio(
  (study: "checkpoints", model: "weak"),
  (strategy: strategy),
  (strategy: "nonblocking"),
)

With two stations, distributed page servers do not differ measurably from a central one: the run
time changes by #change(added("distributed")). Their benefit at this size is that the checkpointed
pages survive the loss of a disk.
#claim(added("distributed").low < 1 and 1 < added("distributed").high, "they do not differ")

#let openmp(program) = cell("openmp", program: program, strategy: "nonblocking").metrics.overhead

The two OpenMP programs suggest that the overhead follows the size of the data. They use a separate
protocol for unmodified executables, called _adaptive_, which distributes their threads over the
stations and checkpoints the entire process. That adds
#change(openmp("nbody")) to an _n_-body simulation with less than 1~MB of data, and
#change(openmp("laplace")) to a Laplace solver that rewrites 64~MB. Uploading that much
takes at least half of each interval. By default, Plurix therefore derives the
interval from the measured cost of a checkpoint, or from Young's and Daly's optimum @young1974
@daly2006 if the failure rate is known.
#claim(openmp("laplace").low > openmp("nbody").high, "laplace has a higher overhead than nbody")

== Recovery

#figure(
  recovery-figure(),
  caption: [A global rollback spends most of its time on recomputation, which transactions avoid.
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
half an interval is lost. With transactions, the entire recovery takes
#milliseconds(stage("transactional", "recovery")), and does not involve a checkpoint.
#for it in ("weak", "sequential") {
  claim(stage(it, "recomputation") > stage(it, "recovery") / 2, "recomputation dominates")
  claim(recovery(it).recovery_ms.low > recovery("transactional").recovery_ms.high, "it is slower")
}

This advantage must make up for the slower execution. If transactions save a time $d$ per failure
and slow a program down by a factor $s$, then to first order they pay only if failures are less than
$d slash (s - 1)$ apart. For Jacobi, that is
#fixed(saved-seconds / (slowdown("jacobi", "transactional").median - 1), 2)~s. However, $d$ grows
with the checkpoint interval, and Water's slowdown is not significant. Transactions can therefore
pay for programs that write little.
#claim(slowdown("water", "transactional").low < 1, "Water's slowdown is not significant")

== When snooping and message logging pay <crossovers>

#figure(
  grid(columns: 2, column-gutter: 4mm, snooping-figure, logging-figure),
  caption: [Each refinement pays most if the resource that it saves is scarce. Left: snooping on a
    shared network, with a checkpoint every 0.5~s. Right: message logging with 2 to 8 stations on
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
result at 300~Mbit/s is inconclusive. The
stations of Jacobi exchange only boundary rows, but do so in every short phase. Snooping then saves
almost nothing, and the run takes #fixed(overhead("weak", "snooping").median, 1) times as long.
Checkpoints and bandwidth do not explain this cost: in short runs that take no checkpoint at all,
snooping still adds #change(datagrams("1gbit")) at 1~Gbit/s and #change(datagrams("10gbit")) at
10~Gbit/s. The cost lies in the transfers between stations, and so in part in our implementation,
which sends each page as a fragmented UDP datagram. The emulated switch also copies these datagrams
on the sender's processor.
#for it in ("1gbit", "10gbit") {
  claim(datagrams(it).low > 1.25, "snooping is expensive without checkpoints")
}
#claim(snooping("100mbit-shared").high < 1, "snooping pays at 100 Mbit/s")
#let middle = snooping("300mbit-shared")
#claim(middle.low < 1 and 1 < middle.high, "snooping is inconclusive at 300 Mbit/s")
#claim(snooping("1gbit-shared").low > 1, "snooping costs time at 1 Gbit/s")

#let logging-cost = ratio(
  (study: "logging", stations: "2"),
  (strategy: "logging"),
  (strategy: "nonblocking"),
)

Message logging saves the survivors' processor time. The replacement must still repeat all phases
since the checkpoint, so it gains most if it can use the processors that the survivors leave idle.
With a processor for each station, logging changes the recovery time by #change(logging(2)). With
four stations on the same processors, the change is #change(logging(4)), and with eight it is
#change(logging(8)). A replacement on a surviving host would also share processors, but we did
not measure that case. Without failures, logging adds #change(logging-cost) to Barnes–Hut and
#change(added("logging")) to Jacobi, relative to non-blocking checkpoints alone. Only the cost for
Jacobi is significant. The log must still note every written page in every phase, and Jacobi's
phases are short.
#claim(logging-cost.low < 1 and 1 < added("logging").low, "logging costs time only for Jacobi")
#claim((2, 4, 8).all(it => logging(it).high < 1), "logging shortens recovery")
#claim(logging(8).high < logging(2).low, "logging gains most with shared processors")

== Independent and communication-induced checkpoints

#let induced = programs.keys().map(program => ratio(
  (study: "designs", program: program),
  (model: "invalidate"),
  (model: "invalidate-independent"),
))
#let delays(model) = {
  let failures = select(runs, study: "failures", model: model, has_failures: "true")
  failures.map(it => float(it.restart_ms) + float(it.restore_ms))
}
#let stalls(model) = [#delays(model).filter(it => it > 1000).len() of #delays(model).len()]
#let modeled(strategy, metric) = {
  let cases = select(simulations, study: "simulator", network: none, stations: 16)
  cases.map(it => select(it.estimates, strategy: strategy).first().at(metric))
}

Keeping commits on the stations does not close the gap to weak consistency. In the geometric mean,
the invalidate variant takes #fixed(geometric-mean(slowdowns("invalidate")), 1) times as long with
communication-induced checkpoints, and
#fixed(geometric-mean(slowdowns("invalidate-independent")), 1) times as long with independent ones.
Programs that communicate in every phase induce a checkpoint in every phase. Independent checkpoints
avoid some of these write-backs, but a failure can lose commits that other stations have seen. In
our runs, neither variant recovered reliably faster. Both sometimes stalled for about one failure
timeout: in #stalls("invalidate-independent") failures with independent checkpoints, and in
#stalls("invalidate") with induced ones. A closed connection does not prove that a station has
failed, so the page server waits for it to reconnect before it gives up the pages that only this
station holds. We did not measure recomputation in this variant.
#claim(geometric-mean(slowdowns("invalidate-independent")) > 1.5, "the gap to weak remains")
#claim(geometric-mean(induced.map(it => it.median)) > 1, "induced checkpoints cost more")
#for it in ("invalidate", "invalidate-independent") {
  claim(calc.max(..delays(it)) > 2000, "both variants sometimes stall")
}

#let losses = modeled("independent", "work_lost")
#let coordinated = calc.min(..modeled("coordinated", "work_lost"))

The weak and sequential designs have only coordinated checkpoints, so we evaluate the alternatives
there on
recorded traces of the six programs. With 16 stations, 20 checkpoints each and 100 sampled failures,
a coordinated rollback loses #span(modeled("coordinated", "work_lost"), 1) checkpoint intervals of
work. Independent checkpoints lose less than that in
#losses.filter(it => it < coordinated).len() of the programs, but #fixed(calc.max(..losses), 1)
intervals in Jacobi, where one rollback forces another: the domino effect @elnozahy2002. A protocol
that piggybacks checkpoint numbers on messages to induce checkpoints limits the loss to
#fixed(calc.max(..modeled("induced", "work_lost")), 1) intervals, but a station then takes up to
#fixed(calc.max(..modeled("induced", "checkpoints")), 0) checkpoints. These figures follow from
the dependencies
in the traces alone, and assume no timing model.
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
    factor of two. Each point is one program, model and network, including the held-out programs.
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
wider than the tolerance. Other errors come from the traces, which record the ranges that a program
borrows, and not which bytes it accesses or in which order. A trace also fixes the division of work,
which in TSP depends on timing; TSP has the largest error in time. We therefore base no claim about
larger clusters on the simulator, and the tool marks predictions outside the tested cases.
#claim(
  timed(validations).sorted(key: it => calc.abs(calc.ln(it.time))).last().program == "tsp",
  "TSP has the largest error in time",
)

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

    [recovery must be fast, and the program writes little],
    [transactional consistency],
    [#span(slowdowns("transactional"), 1) times the running time, or more in long runs],

    [checkpointed pages must survive the loss of a disk],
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
consistency competitive. Badrinath et al. @badrinath2003 added checkpointing and recovery to
Kerrighed. Morin and Puaut @morin1997 survey recoverable DSMs, and Elnozahy et al. @elnozahy2002
survey rollback recovery in general. Our contribution is to hold the implementation constant while
the model and the checkpointing protocol vary.

Elnozahy, Johnson and Zwaenepoel @elnozahy1992 showed for message passing that incremental and
copy-on-write checkpoints matter more than the cost of coordination, and our pause times agree.
Costa et al. @costa1996 added logging to TreadMarks @amza1996 at almost no cost in time. Our logging
can be more expensive for programs with short phases, because it tracks all written pages. Recent
DSMs such as Argo @kaxiras2015 concentrate on the scalability of coherence.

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

*Programs.* We wrote the programs ourselves. They are regular, have little false sharing, and use at
most about 100~MB. The runs in @speed last
#span(select(results.cells, study: "designs").map(it => it.metrics.work_s.median), 1)~s, and so
include the first access to each page. Each checkpointing option was measured with one or two
programs, and the crossovers only under weak consistency. For weak and sequential consistency,
uncoordinated checkpoints were only simulated.

*Implementations.* We compare our implementations of three designs, and not the original systems.
The original Plurix ran without an underlying operating system, and its commits may have been
cheaper than ours.

*Statistics.* Running times on a virtual machine vary, and six rounds give wide intervals. They are
not corrected for multiple comparisons. We chose the conditions in @crossovers after pilot runs.

= Conclusion

The consistency model decides when a DSM pays for fault tolerance. Transactions pay at every commit
and recover almost immediately. Weak and sequential consistency pay at checkpoints and after
failures, and for programs that write much, they finish first unless failures are very frequent. The
refinements that were designed for the clusters of twenty years ago still work, but pay mainly where
bandwidth or processors are scarce. The source of this paper, its data and the command that repeats
the experiment are part of the Plurix repository.

#{
  set text(size: 8.5pt)
  bibliography("references.bib", title: "References", style: "ieee")
}

#heading(numbering: none)[Appendix: measurements]

The tables give medians, and confidence intervals in parentheses. A dagger marks a configuration
that did not reach the planned precision or duration. The file `data/runs.csv` has every run with
its command line, and `data/results.json` has every comparison with the simulator.

#let entry(it, metric, digits) = if metric in it.metrics {
  let (median, low, high) = it.metrics.at(metric)
  [#fixed(median, digits) (#fixed(low, digits)–#fixed(high, digits))]
} else [–]
#let dagger(it) = if it.verdict != "conclusive" [~†]
#let median(it, metric) = if metric in it.metrics {
  fixed(it.metrics.at(metric).median, 0)
} else [–]
#let model-name(model) = {
  (invalidate: "induced", invalidate-independent: "independent").at(model, default: model)
}

#let variants = models + ("invalidate", "invalidate-independent")
#figure(
  table(
    columns: 6,
    align: (left,) + (right,) * 5,
    table.header([Program], ..variants.map(model-name)),
    ..for (program, name) in programs {
      let cells = variants.map(it => cell("designs", program: program, model: it))
      (name, ..cells.map(it => entry(it, "work_s", 2) + dagger(it)))
    },
  ),
  caption: [Running time in seconds, without periodic checkpoints.],
)

#figure(
  table(
    columns: 8,
    align: (left,) * 4 + (right,) * 4,
    table.header[Program][Model][Network][Option][Time (s)][Checkpoints][Pause (ms)][Relative time],
    ..for study in ("checkpoints", "openmp", "snooping") {
      for it in select(results.cells, study: study).filter(it => it.strategy != "none") {
        (it.program, model-name(it.model), it.network)
        (if it.strategy == "log" { "from WAL" } else { it.strategy },)
        (fixed(it.metrics.work_s.median, 1), median(it, "checkpoints_taken"))
        (median(it, "checkpoint_pause_ms"), entry(it, "overhead", 2) + dagger(it))
      }
    },
  ),
  caption: [Cost of checkpoints. Relative times compare with the same run without checkpoints. The
    number of iterations differs between models.],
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
  caption: [Stages of a recovery, in milliseconds. The medians of the induced and independent
    variants summarize a mixture of fast recoveries and stalls.],
)

//! The report of `--profile`: where the threads have spent their time, and on which data.
//!
//! The threads run on several *stations* (compute nodes), and a page fault fetches a page from
//! another one. A `PageProfile` has the count and the cost of faults, with the accessed address and
//! the faulting instruction.

mod symbols;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::Path;

use plurix_checkpointer::distributed::{NodeProfile, PageProfile, Profile};
use plurix_checkpointer::{Origin, Result};
use plurix_jobs::unmodified::tag;

use crate::bundle::Bundle;
use crate::job_heap::JobHeap;
use symbols::{Module, Symbols};

/// Maximum number of listed objects, and of source lines for each.
const OBJECTS_MAX: usize = 10;
const LINES_MAX: usize = 3;

const TIMES: &str = "\
profile of the distributed threads since the program was last started or restored

Time in seconds, summed over each station's threads:
  computation  page faults  sync faults    locks  barriers  spin loops  system calls  station";
const TIMES_LEGEND: &str = "\
Sync faults are page faults in OpenMP and pthreads functions. Locks are waits that end by waking one
thread; barriers are all other waits, including joins and idle threads. Spin loops are sampled.

Data with the most page transfers:
   faults  seconds  sharing  data, and the code that faults on it";
const DATA_LEGEND: &str = "\
Sharing is true if another station had changed the accessed word, and false if it had changed only
other parts of the page. To avoid false sharing, align each thread's data to 4096 bytes.";

/// What an address belongs to.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Object {
    Named(String),
    /// The heap blocks that were allocated by the call at this address.
    Site(u64),
}

/// A sum of [`PageProfile`]s.
#[derive(Debug, Default)]
struct Cost {
    faults: u64,
    waiting: u64,
    true_sharing: u64,
    false_sharing: u64,
}

impl Cost {
    fn add(&mut self, page: &PageProfile) {
        self.faults += page.faults;
        self.waiting += page.waiting;
        self.true_sharing += page.true_sharing;
        self.false_sharing += page.false_sharing;
    }

    /// Formats the row for the data or source line `name` in the profile: its page faults, the time
    /// spent waiting for them, and the dominant kind of sharing. Sharing is *true* if another
    /// station had changed the accessed word, and *false* if it had changed only other parts of the
    /// page.
    fn row(&self, name: &str) -> String {
        // First accesses and requests for write permission are of neither kind.
        let classified = self.true_sharing + self.false_sharing;
        // Name no kind if less than a tenth of the faults are classified.
        let are_few_classified = 10 * classified < self.faults;
        // A kind dominates if it has at least two thirds of the classified faults.
        let dominates = |count: u64| 3 * count >= 2 * classified;
        let sharing = if are_few_classified {
            "-"
        } else if dominates(self.true_sharing) {
            "true"
        } else if dominates(self.false_sharing) {
            "false"
        } else {
            "mixed"
        };
        let time = seconds(self.waiting);
        format!("{:9} {time:8.3}  {sharing:7}  {name}", self.faults)
    }
}

/// Adds the `--profile` report to the job's standard error. Addresses are named with the symbols of
/// the executable and the libraries that the program has mapped; unreadable ones are skipped.
pub(crate) fn print(profile: &Profile, bundle: &Bundle, heap: &JobHeap) -> Result<()> {
    // A module is an executable or a library, with the address at which it is mapped.
    let readable = profile.modules.iter().filter_map(|(start, path)| {
        let name = path.file_name()?.to_str()?.trim_start_matches("memfd:");
        Some((name, *start, read_mapped_file(path, bundle, heap)?))
    });
    // The parsed modules borrow the files' contents, so collect those first.
    let files = Vec::from_iter(readable);
    let modules = files
        .iter()
        .filter_map(|(name, start, contents)| Module::parse(name, *start, contents));
    let text = report(profile, &Symbols(modules.collect()));
    // The client prints messages with this tag to standard error.
    heap.notify(tag::WARNING, &text)
}

/// Returns the contents of the file that the program has mapped under the name `path`.
fn read_mapped_file(path: &Path, bundle: &Bundle, heap: &JobHeap) -> Option<Vec<u8>> {
    match path.to_str()?.strip_prefix("/memfd:") {
        // The program has mapped an in-memory copy of a file that was submitted with the job.
        Some(name) => bundle.read_file(&mut heap.station(), name.as_ref()),
        None => std::fs::read(path).ok(),
    }
}

/// Formats the `--profile` report of a program with distributed threads: how each station has spent
/// its time, and which data has caused the most page transfers.
fn report(profile: &Profile, symbols: &Symbols<'_>) -> String {
    // Without any page fault, the threads have never been distributed.
    if profile.nodes.iter().all(|node| node.usage.faults == 0) {
        let text = "no profile: the program has run on one station; --profile needs --stations 2 \
                    or more, and a program with several threads";
        return text.to_owned();
    }
    let mut lines = vec![TIMES.to_owned()];
    lines.extend(profile.nodes.iter().map(|node| time_row(node, symbols)));
    lines.push(TIMES_LEGEND.to_owned());
    lines.extend(data_rows(profile, symbols));
    lines.push(DATA_LEGEND.to_owned());
    if profile.modules.is_empty() {
        lines.push("Names are missing because the program was restored from a checkpoint.".into());
    }
    lines.join("\n")
}

fn seconds(micros: u64) -> f64 {
    micros as f64 / 1e6
}

/// Formats one station's row in the profile's table of times, in seconds. The columns are
/// computation, page faults, page faults in synchronization functions, locks, barriers, spin loops
/// and system calls.
fn time_row(node: &NodeProfile, symbols: &Symbols<'_>) -> String {
    let usage = node.usage;
    let sync_faults = node
        .pages
        .iter()
        .filter(|page| symbols.is_synchronization(page.instruction));
    // Split the total time in page faults into two columns. The waits for single pages are measured
    // separately, so limit their sum to that total.
    let sync_fault_time = usage
        .faulting
        .min(sync_faults.map(|page| page.waiting).sum());
    let other_fault_time = usage.faulting - sync_fault_time;

    let running = seconds(usage.running);
    // Spinning is not timed, but estimated from its share of the samples.
    let spinning = running * usage.spinning_samples as f64 / usage.samples.max(1) as f64;
    let computing = (running - spinning).max(0.0);
    let lock_time = usage.locking;
    let barrier_time = usage.synchronizing;
    let system_call_time = usage.calling;
    format!(
        "{:13.3} {:12.3} {:12.3} {:8.3} {:9.3} {spinning:11.3} {:13.3}  {}",
        computing,
        seconds(other_fault_time),
        seconds(sync_fault_time),
        seconds(lock_time),
        seconds(barrier_time),
        seconds(system_call_time),
        node.name
    )
}

/// Identifies the data at `address` for the profile: a global variable, a thread's stack, or the
/// heap blocks that one call site has allocated. All other memory counts as one object.
fn object_at(profile: &Profile, symbols: &Symbols<'_>, address: u64) -> Object {
    if let Some(module) = symbols.module(address) {
        let unnamed = || format!("unnamed data of {}", module.name);
        return Object::Named(module.name_at(address).unwrap_or_else(unnamed));
    }
    if profile.main_stack.contains(&address) {
        return Object::Named("stack of thread 0".to_owned());
    }
    let allocating_call = match profile.allocations.find(address) {
        Some(Origin::Stack(thread)) => return Object::Named(format!("stack of thread {thread}")),
        // The registers and the stack were copied when the block was allocated.
        Some(Origin::Block { registers, stack }) => symbols.allocation_site(*registers, stack),
        None => None,
    };
    match allocating_call {
        Some(call) => Object::Site(call),
        None => Object::Named("small heap blocks and other memory".to_owned()),
    }
}

/// Pages that belong together, with the sum of their costs.
#[derive(Default)]
struct Group<'a> {
    cost: Cost,
    pages: Vec<&'a PageProfile>,
}

/// Groups `pages` by `key`, and returns the `count` groups with the most faults.
fn groups_with_most_faults<'a, K: Ord>(
    pages: impl IntoIterator<Item = &'a PageProfile>,
    count: usize,
    mut key: impl FnMut(&PageProfile) -> K,
) -> Vec<(K, Group<'a>)> {
    let mut groups = BTreeMap::<K, Group<'a>>::new();
    for page in pages {
        let group = groups.entry(key(page)).or_default();
        group.cost.add(page);
        group.pages.push(page);
    }
    let mut groups = Vec::from_iter(groups);
    groups.sort_by_key(|(_, group)| Reverse(group.cost.faults));
    groups.truncate(count);
    groups
}

/// Formats the profile's table of data: the variables, stacks and allocations with the most page
/// faults, each followed by the source lines that cause most of its faults.
fn data_rows(profile: &Profile, symbols: &Symbols<'_>) -> Vec<String> {
    // Looking up a source line is slow, so the results are cached.
    let mut known_lines = BTreeMap::new();
    let mut source_line = |page: &PageProfile| {
        known_lines
            .entry(page.instruction)
            .or_insert_with(|| symbols.describe(page.instruction))
            .clone()
    };
    let pages = profile.nodes.iter().flat_map(|node| &node.pages);
    let object_of = |page: &PageProfile| object_at(profile, symbols, page.address);

    let mut rows = Vec::new();
    for (object, group) in groups_with_most_faults(pages, OBJECTS_MAX, object_of) {
        let name = match object {
            Object::Named(name) => name,
            Object::Site(call) => format!("heap allocated in {}", symbols.describe(call)),
        };
        rows.push(group.cost.row(&name));
        // Omit lines with at most 5 % of the object's faults, or with at most two.
        let negligible_faults = (group.cost.faults / 20).max(2);
        let lines = groups_with_most_faults(group.pages, LINES_MAX, &mut source_line);
        for (line, line_group) in lines {
            if line_group.cost.faults > negligible_faults {
                rows.push(line_group.cost.row(&format!("    {line}")));
            }
        }
    }
    rows
}

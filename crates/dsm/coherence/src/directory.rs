//! Tracks the copies of each page, and serializes the requests for it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use plurix_wire::mutant::{self, Mutant};

use crate::{Access, BLOCK_BYTES, Contents, Grant, NodeId, Pages, Recall, ToCache, ToDirectory};

/// Maximum number of blocks that are in transit for one pin. This bounds the send queues.
const PIN_WINDOW: usize = 16;

/// Identifies a set of pinned pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PinId(u64);

/// What main memory needs of the pages that it pins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Claim {
    /// Their latest contents. The nodes keep read-only copies.
    Read,
    /// Their latest contents, and that no node has a copy.
    Write,
    /// That no node has a copy. Main memory already has new contents, as after `mmap`.
    Discard,
}

/// An action that the driver must perform, in order.
#[derive(Debug, PartialEq, Eq)]
pub enum Command {
    /// Send a message to a node.
    Send(NodeId, ToCache),
    /// Read pages from main memory, and pass them to [`Directory::on_loaded`] with the number.
    Load(u64, Pages),
    /// Write pages to main memory.
    Store(Contents),
    /// All pages of a pin are in main memory.
    Pinned(PinId),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Requester {
    Node(NodeId),
    Memory(PinId),
}

#[derive(Debug, Clone, Copy)]
struct Request {
    requester: Requester,
    pages: Pages,
    access: Access,
    /// The mask of the optional pages that are not in `pages`.
    optional: u64,
    needs_contents: bool,
    /// Orders the request's arrival among the beginnings of time slices.
    sequence: u64,
}

/// The nodes that are in a time slice, each with the sequence number of its beginning.
type Slices = BTreeMap<NodeId, u64>;

/// The state of 64 pages. Each mask has one bit per page.
#[derive(Debug, Default)]
struct Block {
    /// The pages that each node can read.
    cached: Vec<u64>,
    /// The pages that their only holder can write.
    writable: u64,
    /// The pages whose contents in main memory are out of date.
    stale: u64,
    /// The pages that a [`Transfer`] is moving.
    busy: u64,
    pins: Vec<(PinId, u64, Access)>,
    queue: VecDeque<Request>,
}

impl Block {
    /// Iterates over the pins that prevent `request`.
    fn obstacles(&self, request: Request) -> impl Iterator<Item = PinId> {
        let conflicts = move |(_, mask, access): &&(PinId, u64, Access)| {
            matches!(request.requester, Requester::Node(_))
                && mask & request.pages.mask != 0
                && request.access.max(*access) == Access::Write
                && !mutant::triggers(Mutant::IgnorePin)
        };
        self.pins.iter().filter(conflicts).map(|it| it.0)
    }

    /// Returns the pages that `node` loses if another node gets `access` to them.
    fn conflicts(&self, node: NodeId, access: Access) -> u64 {
        let cached = self.cached.get(node).copied().unwrap_or(0);
        match access {
            Access::Read => cached & self.writable,
            Access::Write => cached,
        }
    }

    /// Returns whether `request` must wait for the end of a time slice. It waits only for slices
    /// that are older than itself and than its node's slice, so it cannot starve or deadlock.
    fn is_deferred(&self, request: Request, slices: &Slices) -> bool {
        let Requester::Node(node) = request.requester else {
            return false;
        };
        let age = request
            .sequence
            .min(*slices.get(&node).unwrap_or(&u64::MAX));
        let defers_all = mutant::triggers(Mutant::DeferOlderSlice);
        let mut older = (slices.iter()).filter(|it| *it.1 < age || (defers_all && *it.0 != node));
        older.any(|(holder, _)| self.conflicts(*holder, request.access) & request.pages.mask != 0)
    }

    /// Removes the first request that can start. Requests for a page start in order, except that
    /// those which wait for a pin or a slice are overtaken. Otherwise, waits could form a cycle.
    fn next_request(&mut self, slices: &Slices) -> Option<Request> {
        let mut reserved = self.busy;
        let position = self.queue.iter().position(|request| {
            if self.obstacles(*request).next().is_some() || self.is_deferred(*request, slices) {
                return false;
            }
            let is_free = reserved & request.pages.mask == 0;
            reserved |= request.pages.mask;
            is_free
        });
        let mut request = self.queue.remove(position?)?;
        let copies = (0..self.cached.len()).map(|it| self.conflicts(it, request.access));
        let pins = self.pins.iter().map(|it| it.1);
        let queued = self.queue.iter().map(|it| it.pages.mask);
        let claimed = copies
            .chain(pins)
            .chain(queued)
            .fold(self.busy, |all, it| all | it);
        request.pages.mask |= request.optional & !claimed;
        request.optional &= claimed;
        Some(request)
    }
}

/// A request that waits for the holders of its pages.
#[derive(Debug)]
struct Transfer {
    request: Request,
    replies_due: usize,
    contents: Vec<Contents>,
}

#[derive(Debug)]
struct Pin {
    unrequested: VecDeque<(Pages, Claim)>,
    in_transit: usize,
    blocks: Vec<u64>,
}

/// The directory of one process. Initially, main memory has the only copy of every page.
#[derive(Debug, Default)]
pub struct Directory {
    blocks: BTreeMap<u64, Block>,
    transfers: BTreeMap<u64, Transfer>,
    pins: BTreeMap<PinId, Pin>,
    slices: Slices,
    /// The blocks whose queues may have a request that waits for the end of a slice.
    deferred: BTreeSet<u64>,
    /// The blocks whose queues may have a request that can start.
    runnable: VecDeque<u64>,
    commands: VecDeque<Command>,
    next_id: u64,
}

impl Directory {
    /// Returns the next action for the driver.
    pub fn poll(&mut self) -> Option<Command> {
        while self.commands.is_empty()
            && let Some(number) = self.runnable.pop_front()
        {
            let block = self.blocks.entry(number).or_default();
            if let Some(request) = block.next_request(&self.slices) {
                self.runnable.push_front(number);
                self.start(request);
            } else if !block.queue.is_empty() && !self.slices.is_empty() {
                self.deferred.insert(number);
            }
        }
        self.commands.pop_front()
    }

    /// Handles a message from `node`.
    pub fn receive(&mut self, node: NodeId, message: ToDirectory) {
        self.next_id += 1;
        match message {
            ToDirectory::BeginSlice => drop(self.slices.insert(node, self.next_id)),
            ToDirectory::EndSlice => {
                self.slices.remove(&node);
                self.runnable.extend(std::mem::take(&mut self.deferred));
            }
            ToDirectory::Request {
                pages,
                access,
                optional,
            } => self.enqueue(Request {
                optional,
                requester: Requester::Node(node),
                pages,
                access,
                needs_contents: true,
                sequence: self.next_id,
            }),
            ToDirectory::Released { transfer, contents } => self.on_loaded(transfer, contents),
        }
    }

    /// Completes a [`Command::Load`].
    pub fn on_loaded(&mut self, id: u64, contents: Contents) {
        let Some(mut transfer) = self.transfers.remove(&id) else {
            return;
        };
        if contents.pages.mask != 0 {
            transfer.contents.push(contents);
        }
        transfer.replies_due -= 1;
        self.finish_or_wait(id, transfer);
    }

    /// Moves `pages` to main memory, and keeps them there until [`unpin`](Self::unpin) is called.
    /// [`Command::Pinned`] reports when all have arrived. Pins do not exclude each other.
    pub fn pin(&mut self, pages: impl IntoIterator<Item = (Pages, Claim)>) -> PinId {
        self.next_id += 1;
        let pin = Pin {
            unrequested: pages.into_iter().collect(),
            in_transit: 0,
            blocks: Vec::new(),
        };
        let id = PinId(self.next_id);
        self.pins.insert(id, pin);
        self.continue_pin(id);
        id
    }

    /// Releases or cancels a pin.
    pub fn unpin(&mut self, id: PinId) {
        for number in self.pins.remove(&id).into_iter().flat_map(|it| it.blocks) {
            let block = self.blocks.entry(number).or_default();
            block.pins.retain(|it| it.0 != id);
            (block.queue).retain(|it| it.requester != Requester::Memory(id));
            self.runnable.push_back(number);
        }
    }

    /// Returns whether a node waits for the release of a pin.
    #[must_use]
    pub fn is_contended(&self, id: PinId) -> bool {
        let numbers = self.pins.get(&id).into_iter().flat_map(|it| &it.blocks);
        numbers.filter_map(|it| self.blocks.get(it)).any(|block| {
            let mut obstacles = block.queue.iter().flat_map(|it| block.obstacles(*it));
            obstacles.any(|it| it == id)
        })
    }

    /// Returns the number of pages whose contents in main memory are out of date.
    #[must_use]
    pub fn modified_pages(&self) -> u64 {
        let counts = self.blocks.values().map(|it| it.stale.count_ones());
        counts.map(u64::from).sum()
    }

    /// Returns the number of pages that are in a cache.
    #[must_use]
    pub fn cached_pages(&self) -> u64 {
        let copies = |it: &Block| it.cached.iter().fold(0, |all, mask| all | mask);
        let counts = self.blocks.values().map(|it| copies(it).count_ones());
        counts.map(u64::from).sum()
    }

    /// Returns whether no pages are in transit. Without pins and slices, no request waits either.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.transfers.is_empty() && self.runnable.is_empty() && self.commands.is_empty()
    }

    /// Iterates over the pages in the address `range` for which `claim` involves a node. Pinning
    /// only these is faster, and suffices if no thread accesses the range meanwhile.
    pub fn cached(&self, range: Range<u64>, claim: Claim) -> impl Iterator<Item = (Pages, Claim)> {
        let numbers = range.start / BLOCK_BYTES..range.end.div_ceil(BLOCK_BYTES);
        self.blocks.range(numbers).filter_map(move |(number, it)| {
            let copies = it.cached.iter().fold(0, |all, mask| all | mask);
            let involved = match claim {
                Claim::Read if mutant::triggers(Mutant::SkipSharedWriteBack) => it.writable,
                Claim::Read => it.busy | it.stale,
                Claim::Write | Claim::Discard => it.busy | copies,
            };
            let pages = Pages::within(*number, &range);
            (pages.mask & involved != 0).then(|| (pages.with(pages.mask & involved), claim))
        })
    }

    fn continue_pin(&mut self, id: PinId) {
        while let Some(pin) = self.pins.get_mut(&id)
            && pin.in_transit < PIN_WINDOW
        {
            let Some((pages, claim)) = pin.unrequested.pop_front() else {
                if pin.in_transit == 0 {
                    self.commands.push_back(Command::Pinned(id));
                }
                return;
            };
            pin.in_transit += 1;
            pin.blocks.push(pages.block);
            self.enqueue(Request {
                requester: Requester::Memory(id),
                optional: 0,
                pages,
                access: match claim {
                    Claim::Read => Access::Read,
                    Claim::Write | Claim::Discard => Access::Write,
                },
                needs_contents: claim != Claim::Discard,
                sequence: self.next_id,
            });
        }
    }

    fn enqueue(&mut self, request: Request) {
        let number = request.pages.block;
        let block = self.blocks.entry(number).or_default();
        block.queue.push_back(request);
        self.runnable.push_back(number);
    }

    /// Recalls the conflicting copies, and records the state that the pages will have afterwards.
    fn start(&mut self, request: Request) {
        let Request { pages, access, .. } = request;
        let block = self.blocks.entry(pages.block).or_default();
        self.next_id += 1;
        let (transfer, is_write) = (self.next_id, access == Access::Write);
        let before = self.commands.len();
        let mut missing = match request.requester {
            Requester::Node(node) => {
                block.cached.resize(block.cached.len().max(node + 1), 0);
                pages.mask & !block.cached[node]
            }
            Requester::Memory(_) if request.needs_contents => pages.mask & block.stale,
            Requester::Memory(_) => 0,
        };
        if missing & !block.stale != 0 {
            let current = pages.with(missing & !block.stale);
            self.commands.push_back(Command::Load(transfer, current));
            missing &= block.stale;
        }
        for (node, cached) in block.cached.iter_mut().enumerate() {
            if request.requester == Requester::Node(node) {
                *cached |= pages.mask;
                continue;
            }
            let supply = missing & *cached;
            missing &= !supply;
            let conflicting = pages.mask & *cached & if is_write { !0 } else { block.writable };
            if is_write {
                *cached &= !conflicting;
            }
            if supply != 0 || (conflicting != 0 && !mutant::triggers(Mutant::SkipRecall)) {
                let recall = Recall {
                    transfer,
                    pages: pages.with(supply | conflicting),
                    access,
                    supply,
                };
                (self.commands).push_back(Command::Send(node, ToCache::Recall(recall)));
            }
        }
        block.busy |= pages.mask;
        block.writable &= !pages.mask;
        match request.requester {
            Requester::Node(_) if is_write => {
                block.writable |= pages.mask;
                block.stale |= pages.mask;
            }
            Requester::Node(_) => {}
            Requester::Memory(id) => {
                block.stale &= !pages.mask;
                block.pins.push((id, pages.mask, access));
            }
        }
        let state = Transfer {
            request,
            replies_due: self.commands.len() - before,
            contents: Vec::new(),
        };
        self.finish_or_wait(transfer, state);
    }

    fn finish_or_wait(&mut self, id: u64, transfer: Transfer) {
        if transfer.replies_due > 0 {
            self.transfers.insert(id, transfer);
            return;
        }
        let Request { pages, access, .. } = transfer.request;
        self.blocks.entry(pages.block).or_default().busy &= !pages.mask;
        self.runnable.push_back(pages.block);
        match transfer.request.requester {
            Requester::Node(node) => {
                let grant = ToCache::Grant(Grant {
                    pages,
                    access,
                    declined: transfer.request.optional,
                    contents: transfer.contents,
                });
                self.commands.push_back(Command::Send(node, grant));
            }
            Requester::Memory(pin) => {
                let stores = transfer.contents.into_iter().map(Command::Store);
                self.commands.extend(stores);
                self.pins.entry(pin).and_modify(|it| it.in_transit -= 1);
                self.continue_pin(pin);
            }
        }
    }
}

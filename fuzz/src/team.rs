//! Fuzzes one station of a team against peers that violate the protocol.
//!
//! Whatever the peers send, the station must either continue or report the offending peer, and it
//! must never issue an invalid operation on its memory.

use bytes::Bytes;
use plurix_memory::{Mechanism, View};
use plurix_protocol::Time;
use plurix_protocol::team::message_log::MessageLog;
use plurix_protocol::team::{
    Access, BarrierKind, Command, Consistency, Peer, Placement, Region, Settings,
};
use plurix_wire::diff::{Diffs, DiffsBuilder};
use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{Pages, ToPeer, WeakMessage};
use plurix_wire::message::team_checkpoint::{CheckpointBarrier, CheckpointBase, SyncState};
use plurix_wire::{CACHE_LINE_BYTES, CommitNumber, Interval, PAGE_BYTES, PageNumber, Rank, SyncId};

use crate::Seeds;
use crate::generate::Generator;
use crate::input::Input;

/// Number of stations in the team.
const TEAM_SIZE: u16 = 3;
/// First page of the team's two adjacent regions, a weak and a sequential one.
const FIRST_PAGE: u32 = 4;
const PAGES: [u32; 2] = [6, 5];
/// Simulated time per step, in nanoseconds.
const STEP_NS: u64 = 3_000;
/// The base of all incremental checkpoints.
const CHECKPOINT_BASE: CheckpointBase = CheckpointBase::Incremental(CommitNumber(0));
/// Maximum number of steps per input.
const STEPS_MAX: usize = 200;

/// The station under test, with its outstanding requests.
struct World<'a> {
    input: Input<'a>,
    peer: Peer<View>,
    /// Number of steps so far.
    steps: u64,
    /// Locks that the station's program holds.
    locked: Vec<SyncId>,
    /// The last interval at whose barrier the station has arrived.
    arrived: Option<Interval>,
    /// Page ranges that the station has requested from a checkpoint.
    loads: Vec<PageRange>,
    /// The checkpoint whose shard is due for upload.
    checkpoint_barrier: Option<CheckpointBarrier>,
}

pub(crate) fn check(bytes: &[u8]) {
    let mut input = Input::new(bytes);
    let rank = Rank(input.below(usize::from(TEAM_SIZE)) as u16);
    let settings = Settings {
        read_ahead: 4,
        diff_batch_bytes: 100,
        max_in_flight: 3,
        ..Settings::default()
    };
    let pages: u32 = PAGES.iter().sum();
    let bytes = u64::from(FIRST_PAGE + pages + 2) * PAGE_BYTES as u64;
    let view = View::reserve(bytes, Some(Mechanism::Emulated)).expect("the view can be allocated");
    let mut peer = Peer::new(rank, TEAM_SIZE, settings, view);
    // Enable message logging with a small limit, so that the peers' determinants can overflow the
    // log.
    peer.enable_message_log(MessageLog::new(300));
    peer.resume(0, 0..1, None);
    if input.rarely(3) {
        peer.restore(SyncState::default());
    }
    let mut first = PageNumber(FIRST_PAGE);
    for (count, consistency) in PAGES.into_iter().zip(Consistency::ALL) {
        let placement = [
            Placement::FirstTouch,
            Placement::Block,
            Placement::Cyclic(2),
        ];
        let region = Region {
            range: PageRange::new(first, count),
            consistency: *consistency,
            block_pages: 1 << input.below(3),
            placement: placement[input.below(3)],
        };
        assert!(peer.add_region(region), "the regions overlap");
        first.0 += count;
    }
    let mut world = World {
        input,
        peer,
        steps: 0,
        locked: Vec::new(),
        arrived: None,
        loads: Vec::new(),
        checkpoint_barrier: None,
    };
    for _ in 0..STEPS_MAX {
        if world.input.is_empty() || !world.step() {
            break;
        }
        while let Some(command) = world.peer.poll() {
            match command {
                Command::OpenBarrier => {
                    if world.peer.open_barrier().is_err() {
                        return;
                    }
                }
                Command::Send(to, _) => assert!(to != rank && to.0 < TEAM_SIZE, "{to} is no peer"),
                Command::Load(range) => world.loads.push(range),
                Command::AbandonCheckpoint(_) => unreachable!("the buffer is unbounded"),
                Command::Checkpoint { barrier, .. } => world.checkpoint_barrier = Some(barrier),
            }
        }
    }
}

impl World<'_> {
    /// Performs one step. Returns whether the team continues.
    fn step(&mut self) -> bool {
        self.steps += 1;
        if self.peer.tick(Time(self.steps * STEP_NS)).is_err() {
            return false;
        }
        if self.input.byte().is_multiple_of(3) {
            return self.compute();
        }
        let from = (self.peer.rank().0 + 1 + self.input.below(2) as u16) % TEAM_SIZE;
        let message = self.message();
        self.peer.handle(Rank(from), message).is_ok()
    }

    /// Performs one action of the station's own program, which follows the protocol.
    fn compute(&mut self) -> bool {
        let peer = &mut self.peer;
        let page = PageNumber(FIRST_PAGE + self.input.below(11) as u32);
        let id = SyncId(self.input.below(2) as u32);
        let done = match self.input.below(10) {
            8 => return self.load(),
            9 => return self.collect(),
            // A station that is waiting at a barrier does nothing else.
            _ if self.arrived == Some(peer.interval()) => return true,
            0 => peer.access(page, Access::Read).map(drop),
            1 => peer.access(page, Access::Write).map(drop),
            2 if self.locked.is_empty() => {
                self.arrived = Some(peer.interval());
                let barrier_kind = match self.input.below(3) {
                    0 => BarrierKind::WithinPhase,
                    1 => BarrierKind::PhaseEnd,
                    _ => BarrierKind::Checkpoint(CHECKPOINT_BASE),
                };
                peer.arrive(self.input.rarely(3).then(|| vec![1]), barrier_kind)
            }
            3 if !self.locked.contains(&id) => peer.acquire(id).map(|has| {
                if has {
                    self.locked.push(id);
                }
            }),
            4 => self.locked.pop().map_or(Ok(()), |id| peer.unlock(id)),
            5 => peer.set_flag(id, 1),
            6 => peer.poll_flag(id, 1).map(drop),
            _ => {
                peer.prefetch(PageRange::new(page, 3));
                peer.add(id, 1).map(drop)
            }
        };
        done.is_ok()
    }

    /// Delivers checkpoint pages, which may or may not be those that were requested.
    fn load(&mut self) -> bool {
        let range = match self.loads.pop() {
            Some(range) if !self.input.rarely(4) => range,
            _ => PageRange::new(PageNumber(FIRST_PAGE + self.input.below(11) as u32), 1),
        };
        let pages = self.filled(range, 3);
        self.peer.on_pages_loaded(&pages).is_ok()
    }

    /// Collects some pages of the latest checkpoint, and checks that each belongs to a region.
    fn collect(&mut self) -> bool {
        if let Some(barrier) = self.checkpoint_barrier {
            let collected = self.peer.collect(barrier, 1 + self.input.below(4));
            let (pages, _) = collected.expect("no later checkpoint has started");
            let is_shared = |page: PageNumber| (FIRST_PAGE..FIRST_PAGE + 11).contains(&page.0);
            for pages in pages {
                assert!(pages.range.pages().all(is_shared));
                assert_eq!(pages.bytes.len(), pages.range.count as usize * PAGE_BYTES);
            }
        }
        true
    }

    /// Returns a message whose numbers are mostly plausible.
    fn message(&mut self) -> ToPeer {
        let interval = self.peer.interval().0;
        let numbers = |field: (&str, &str), input: &mut Input<'_>| {
            let plausible = match field {
                (_, "interval") => interval,
                ("PageRange", "first") => u64::from(FIRST_PAGE) + input.below(12) as u64,
                ("PageRange", "count") => 1 + input.below(4) as u64,
                ("RankSet", "first") => input.below(1 << TEAM_SIZE) as u64,
                ("RankSet", "more") => 0,
                _ => input.below(usize::from(TEAM_SIZE)) as u64,
            };
            if input.rarely(2) {
                input.near(plausible)
            } else {
                plausible
            }
        };
        // Weight each protocol by its number of messages.
        let protocol = self.input.below(30);
        let mut generator = Generator::new(&mut self.input, &numbers);
        let mut message = match protocol {
            0..6 => ToPeer::Weak(generator.generate()),
            6..12 => ToPeer::Sequential(generator.generate()),
            12..19 => ToPeer::ToCoordinator(generator.generate()),
            19..23 => ToPeer::FromCoordinator(generator.generate()),
            23..27 => ToPeer::Lock(generator.generate(), generator.generate()),
            _ => generator.generate(),
        };
        if let ToPeer::Weak(WeakMessage::Diffs(batch)) = &mut message {
            batch.diffs = self.diffs();
        } else if let Some(pages) = message.pages_mut() {
            pages.range.count = pages.range.count.min(4);
            *pages = self.filled(pages.range, 4);
        }
        message
    }

    /// Returns `range` with its full contents or, for one in `empty_odds` inputs, with none. The
    /// decoder rejects any other length.
    fn filled(&mut self, range: PageRange, empty_odds: u8) -> Pages {
        let bytes = match self.input.rarely(empty_odds) {
            true => Bytes::new(),
            false => vec![self.input.byte(); range.count as usize * PAGE_BYTES].into(),
        };
        Pages { range, bytes }
    }

    fn diffs(&mut self) -> Diffs {
        let mut builder = DiffsBuilder::new();
        let mut page = FIRST_PAGE + self.input.below(11) as u32;
        for _ in 0..self.input.below(3) {
            let (mask, line) = (self.input.word() | 1, self.input.below(64));
            builder.push_cache_line(PageNumber(page), line, mask, &[9; CACHE_LINE_BYTES]);
            page += 1 + self.input.below(3) as u32;
        }
        builder.finish()
    }
}

pub(crate) fn seeds() -> Seeds {
    let ascending: Vec<u8> = (0..=255).collect();
    vec![
        ("computes", vec![0; 64]),
        ("mixed", ascending.repeat(2)),
        ("hostile", [1, 2, 0, 7, 4, 6].repeat(40)),
    ]
}

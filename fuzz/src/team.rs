//! A station of a team among peers of which none keeps to the rules: whatever they send, it goes on or says
//! which of them is at fault, and its memory is never asked for what makes no sense.

use bytes::Bytes;
use plurix_memory::{Mechanism, View};
use plurix_protocol::Time;
use plurix_protocol::team::log::Log;
use plurix_protocol::team::{
    Access, Boundary, Command, Consistency, Peer, Placement, Region, Settings,
};
use plurix_wire::diff::DiffsBuilder;
use plurix_wire::message::PageRun;
use plurix_wire::message::peer::{
    Arrive, Changes, Content, FromCoordinator, Grant, Home, Pages, Receipt, Received, Release,
    SequentialMessage, Subscription, ToCoordinator, ToPeer, Want, WeakArrival, WeakMessage,
    WeakRelease, Written,
};
use plurix_wire::message::recovery_line::{Basis, Cut, Marks};
use plurix_wire::{CommitNumber, Interval, LINE_BYTES, PAGE_BYTES, PageNumber, Rank, SyncId};

use crate::input::Input;

/// Stations of the team.
const SIZE: u16 = 3;
/// Pages of its two regions, a weak and a sequential one, which stand side by side, from this one on.
const FIRST: u32 = 4;
const PAGES: [u32; 2] = [6, 5];
/// From one step to the next.
const STEP_NS: u64 = 3_000;
/// What lines add to.
const BASIS: Basis = Basis::Changed(CommitNumber(0));
/// The longest history.
const STEPS_MAX: usize = 200;

/// What is fed, and what it has asked for since.
struct Scene<'a> {
    input: Input<'a>,
    peer: Peer<View>,
    /// How many there were.
    steps: u64,
    /// Locks that its program has.
    locked: Vec<SyncId>,
    /// The interval whose barrier it has come to last.
    arrived: Option<Interval>,
    /// Asked of a recovery line.
    loads: Vec<PageRun>,
    /// The cut that is to be handed over.
    cut: Option<Cut>,
}

pub(crate) fn check(bytes: &[u8]) {
    let mut input = Input::new(bytes);
    let rank = Rank(input.below(usize::from(SIZE)) as u16);
    let settings = Settings {
        read_ahead: 4,
        change_bytes: 100,
        under_way: 3,
        ..Settings::default()
    };
    let pages: u32 = PAGES.iter().sum();
    let bytes = u64::from(FIRST + pages + 2) * PAGE_BYTES as u64;
    let view = View::reserve(bytes, Some(Mechanism::Emulated)).expect("there is memory");
    let mut peer = Peer::new(rank, SIZE, settings, view);
    // So that it keeps the receipts that it is told, until it has no room.
    peer.keep_log(Log::new(300));
    peer.resume(0, 0..1, None);
    if input.rarely(3) {
        peer.go_on_from(Marks::default());
    }
    let mut first = PageNumber(FIRST);
    for (count, consistency) in PAGES.into_iter().zip(Consistency::ALL) {
        let placement = [
            Placement::FirstTouch,
            Placement::Block,
            Placement::Cyclic(2),
        ];
        let region = Region {
            run: PageRun::new(first, count),
            consistency: *consistency,
            unit: 1 << input.below(3),
            placement: placement[input.below(3)],
        };
        assert!(peer.add_region(region), "they do not overlap");
        first.0 += count;
    }
    let mut scene = Scene {
        input,
        peer,
        steps: 0,
        locked: Vec::new(),
        arrived: None,
        loads: Vec::new(),
        cut: None,
    };
    for _ in 0..STEPS_MAX {
        if scene.input.is_over() || !scene.step() {
            break;
        }
        while let Some(command) = scene.peer.poll() {
            match command {
                Command::Open => {
                    if scene.peer.open_barrier().is_err() {
                        return;
                    }
                }
                Command::Tell(to, _) => {
                    assert!(to != rank && to.0 < SIZE, "it speaks with its peers");
                }
                Command::Load(run) => scene.loads.push(run),
                Command::Cut { cut, .. } => scene.cut = Some(cut),
            }
        }
    }
}

fn receipt(lock: SyncId) -> Receipt {
    Receipt {
        worker: 0,
        received: Received::Lock(lock),
    }
}

impl Scene<'_> {
    /// Does one thing; returns whether the team goes on.
    fn step(&mut self) -> bool {
        self.steps += 1;
        if self.peer.tick(Time(self.steps * STEP_NS)).is_err() {
            return false;
        }
        if self.input.byte().is_multiple_of(3) {
            return self.compute();
        }
        let from = (self.peer.rank().0 + 1 + self.input.below(2) as u16) % SIZE;
        let message = self.message();
        self.peer.handle(Rank(from), message).is_ok()
    }

    /// What the station's own program does, which keeps to the rules.
    fn compute(&mut self) -> bool {
        let peer = &mut self.peer;
        let page = PageNumber(FIRST + self.input.below(11) as u32);
        let id = SyncId(self.input.below(2) as u32);
        let done = match self.input.below(10) {
            8 => return self.load(),
            9 => return self.collect(),
            // Whoever waits at a barrier does nothing else.
            _ if self.arrived == Some(peer.interval()) => return true,
            0 => peer.access(page, Access::Read).map(drop),
            1 => peer.access(page, Access::Write).map(drop),
            2 if self.locked.is_empty() => {
                self.arrived = Some(peer.interval());
                let boundary = match self.input.below(3) {
                    0 => Boundary::Within,
                    1 => Boundary::Phase,
                    _ => Boundary::Cut(BASIS),
                };
                peer.arrive(self.input.rarely(3).then(|| vec![1]), boundary)
            }
            3 if !self.locked.contains(&id) => peer.acquire(id).map(|has| {
                if has {
                    self.locked.push(id);
                }
            }),
            4 => match self.locked.pop() {
                Some(id) => peer.unlock(id),
                None => Ok(()),
            },
            5 => peer.raise(id, 1),
            6 => peer.is_raised(id, 1).map(drop),
            _ => {
                peer.prefetch(PageRun::new(page, 3));
                peer.add(id, 1).map(drop)
            }
        };
        done.is_ok()
    }

    /// Pages of a recovery line come, those that were asked for or others.
    fn load(&mut self) -> bool {
        let run = match self.loads.pop() {
            Some(run) if !self.input.rarely(4) => run,
            _ => PageRun::new(PageNumber(FIRST + self.input.below(11) as u32), 1),
        };
        let bytes = match self.input.rarely(3) {
            true => Bytes::new(),
            false => vec![self.input.byte(); run.count as usize * PAGE_BYTES].into(),
        };
        self.peer.loaded(&Pages { run, bytes }).is_ok()
    }

    /// Hands over some pages of the last cut, each of which is of a region.
    fn collect(&mut self) -> bool {
        if let Some(cut) = self.cut {
            let most = 1 + self.input.below(4);
            let (pages, _) = self
                .peer
                .collect(cut, most)
                .expect("there was no later one");
            let is_shared = |page: PageNumber| (FIRST..FIRST + 11).contains(&page.0);
            for pages in pages {
                assert!(pages.run.pages().all(is_shared));
                assert_eq!(pages.bytes.len(), pages.run.count as usize * PAGE_BYTES);
            }
        }
        true
    }

    fn run(&mut self) -> PageRun {
        let first = u64::from(FIRST) + self.input.below(12) as u64;
        let first = self.input.near(first) as u32;
        let count = 1 + self.input.below(4) as u64;
        PageRun::new(PageNumber(first), self.input.near(count) as u32)
    }

    fn runs(&mut self) -> Vec<PageRun> {
        (0..self.input.below(3)).map(|_| self.run()).collect()
    }

    fn rank(&mut self) -> Rank {
        let rank = self.input.below(usize::from(SIZE)) as u64;
        Rank(self.input.near(rank) as u16)
    }

    fn homes(&mut self) -> Vec<Home> {
        let home = |scene: &mut Self| Home {
            run: scene.run(),
            rank: scene.rank(),
        };
        (0..self.input.below(3)).map(|_| home(self)).collect()
    }

    fn interval(&mut self) -> Interval {
        let now = self.peer.interval().0;
        Interval(self.input.near(now))
    }

    fn counts(&mut self) -> Vec<u64> {
        let len = self.input.near(u64::from(SIZE)).min(5);
        (0..len).map(|_| self.input.below(3) as u64).collect()
    }

    fn message(&mut self) -> ToPeer {
        let lock = SyncId(self.input.below(2) as u32);
        let (flag, counter, value) = (lock, lock, self.input.below(3) as u64);
        let (interval, run, written) = (self.interval(), self.run(), self.runs());
        match self.input.below(27) {
            0 => WeakMessage::Claim { interval, run }.into(),
            1 => WeakMessage::Claimed(self.homes()).into(),
            2 => self.fetch(interval, run),
            3 => ToPeer::from(WeakMessage::Pages {
                interval,
                pages: self.some_pages(),
            }),
            4 => self.changes(),
            5 => WeakMessage::Applied(value).into(),
            6 => self.arrive(),
            7 => self.release(),
            8 => ToCoordinator::Acquire(lock).into(),
            9 => FromCoordinator::Revoke(lock).into(),
            10 => ToCoordinator::HandBack {
                locks: vec![lock],
                written,
            }
            .into(),
            11 => FromCoordinator::Grant {
                locks: vec![lock],
                written,
            }
            .into(),
            12 => ToPeer::from(ToCoordinator::Raise {
                flag,
                value,
                written,
            }),
            13 => ToPeer::from(ToCoordinator::Await { flag, least: value }),
            14 => ToPeer::from(FromCoordinator::Raised {
                flag,
                value,
                written,
            }),
            15 => ToCoordinator::Add {
                counter,
                value,
                worker: self.input.rarely(2).then_some(0),
            }
            .into(),
            16 => FromCoordinator::Added(value).into(),
            17 => ToPeer::Leave,
            18 => ToPeer::from(SequentialMessage::Want(Want {
                interval,
                asker: self.rank(),
                run,
                stores: self.input.rarely(2),
            })),
            19 => SequentialMessage::Copies(self.some_pages()).into(),
            20 => ToPeer::from(SequentialMessage::Grant(Grant {
                pages: self.some_pages(),
                content: [Content::Untouched, Content::Kept, Content::Sent][self.input.below(3)],
                copies: (0..value).map(|_| self.rank()).collect(),
            })),
            21 => ToPeer::from(SequentialMessage::Drop {
                run,
                heir: self.rank(),
            }),
            22 => SequentialMessage::Dropped(run).into(),
            23 => ToCoordinator::Note(vec![receipt(lock); value as usize]).into(),
            24 => ToCoordinator::AwaitNoted(value as u32).into(),
            25 => FromCoordinator::Noted(vec![receipt(lock); value as usize]).into(),
            _ => ToPeer::GiveUp,
        }
    }

    fn fetch(&mut self, interval: Interval, run: PageRun) -> ToPeer {
        let subscription = Subscription {
            times: self.input.below(3) as u8,
            after: self.input.below(3) as u8,
        };
        let fetch = WeakMessage::Fetch {
            interval,
            run,
            subscription,
        };
        fetch.into()
    }

    fn arrive(&mut self) -> ToPeer {
        let arrive = Arrive {
            interval: self.interval(),
            weak: WeakArrival {
                written: self.runs(),
                wanted: self.runs(),
                sent: self.counts(),
            },
            brings: self.input.rarely(3).then(|| vec![1, 2]),
            boundary: match self.input.rarely(3) {
                true => Boundary::Cut(BASIS),
                false => Boundary::Phase,
            },
        };
        ToCoordinator::Arrive(arrive).into()
    }

    /// As many bytes as there are pages, or none, which decoding has checked.
    fn some_pages(&mut self) -> Pages {
        let mut run = self.run();
        run.count = run.count.min(4);
        let bytes = match self.input.rarely(4) {
            true => Bytes::new(),
            false => vec![self.input.byte(); run.count as usize * PAGE_BYTES].into(),
        };
        Pages { run, bytes }
    }

    fn changes(&mut self) -> ToPeer {
        let mut builder = DiffsBuilder::new();
        let mut page = FIRST + self.input.below(11) as u32;
        for _ in 0..self.input.below(3) {
            let mask = self.input.word() | 1;
            builder.push_line(
                PageNumber(page),
                self.input.below(64),
                mask,
                &[9; LINE_BYTES],
            );
            page += 1 + self.input.below(3) as u32;
        }
        let changes = Changes {
            interval: self.interval(),
            diffs: builder.finish(),
        };
        WeakMessage::Changes(changes).into()
    }

    fn release(&mut self) -> ToPeer {
        let written = self
            .runs()
            .into_iter()
            .map(|run| (run, self.input.rarely(2)));
        let written: Vec<_> = written.collect();
        let written = written.into_iter().map(|(run, has_sole)| Written {
            run,
            sole: has_sole.then(|| self.rank()),
        });
        let written = written.collect();
        let release = Release {
            interval: self.interval(),
            weak: WeakRelease {
                written,
                moved: self.homes(),
                expected: self.counts(),
            },
            brought: vec![Some(vec![1])],
            cut: self.input.rarely(3).then_some(Cut {
                ordinal: 1,
                basis: BASIS,
            }),
        };
        FromCoordinator::Release(release).into()
    }
}

pub(crate) fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    let ascending: Vec<u8> = (0..=255).collect();
    vec![
        ("computes", vec![0; 64]),
        ("mixed", ascending.repeat(2)),
        ("hostile", [1, 2, 0, 7, 4, 6].repeat(40)),
    ]
}

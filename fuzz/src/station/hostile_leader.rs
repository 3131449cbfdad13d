//! A leader that tracks what a correct leader would send, but only sometimes sends it.

use bytes::Bytes;
use plurix_protocol::station::Station;
use plurix_wire::message::{
    Batch, CacheLineUpdate, CommitRejection, Delta, FetchedPage, Member, PageCacheLines,
    PageContent, SessionRejection, StreamItem, ToStation, Violation, Welcome,
};
use plurix_wire::{
    Coherence, CommitNumber, CommitSequence, Generation, Incarnation, PAGE_BYTES, PageNumber,
    Snooping, StationCheckpoints, StationId, StreamSequence, Term,
};

use super::{INCARNATION, PAGES};
use crate::input::Input;

/// The session state from which plausible messages are generated.
#[derive(Debug, Default)]
pub(super) struct HostileLeader {
    /// Pages that the station has requested.
    pub(super) requested: Vec<PageNumber>,
    batches: u64,
    through: u64,
    term: u64,
    welcomed: bool,
}

impl HostileLeader {
    pub(super) fn begin_connection(&mut self) {
        self.batches = 0;
        self.welcomed = false;
        self.requested.clear();
    }

    pub(super) fn message(&mut self, input: &mut Input<'_>, station: &Station) -> ToStation {
        let kind = input.below(16);
        if !self.welcomed && kind < 14 {
            self.welcomed = true;
            return self.welcome(input, station);
        }
        match kind {
            0..=12 => self.batch(input, station),
            13 => self.welcome(input, station),
            14 => ToStation::Rejected(rejection(input)),
            _ if input.rarely(2) => ToStation::Stopping,
            _ if input.rarely(4) => ToStation::Checkpointed(Ok(Box::default())),
            _ => ToStation::Status(Box::default()),
        }
    }

    fn welcome(&mut self, input: &mut Input<'_>, station: &Station) -> ToStation {
        self.term = input.near(self.term);
        let incarnation = station.incarnation().unwrap_or(INCARNATION);
        ToStation::Welcome(Welcome {
            station: StationId(1),
            incarnation: Incarnation(input.near(incarnation.0)),
            term: Term(self.term),
            generation: generation(input, station),
            through: CommitNumber(input.near(self.through)),
            heap_bytes: input.near(u64::from(PAGES) * PAGE_BYTES as u64),
            failure_timeout_ms: 2_000,
            in_flight_max: input.near(4) as u32,
            coherence: match input.below(4) {
                0 => Coherence::Invalidate,
                _ => Coherence::Update,
            },
            station_checkpoints: StationCheckpoints::ALL[input.below(2)],
            snooping: Snooping::Off,
            written_back_through: CommitNumber(input.near(self.through)),
            members: (0..input.below(3)).map(|_| member(input)).collect(),
        })
    }

    fn batch(&mut self, input: &mut Input<'_>, station: &Station) -> ToStation {
        let sequence = input.near(self.batches + 1);
        if sequence == self.batches + 1 {
            self.batches += 1;
        }
        let newer = self.through.saturating_add(input.below(3) as u64);
        self.through = input.near(newer);
        ToStation::Batch(Batch {
            term: Term(input.near(self.term)),
            generation: generation(input, station),
            sequence: StreamSequence(sequence),
            through: CommitNumber(self.through),
            durable: CommitNumber(input.near(self.through)),
            last: !input.rarely(4),
            items: (0..input.below(4))
                .map(|_| self.item(input, station))
                .collect(),
        })
    }

    fn item(&self, input: &mut Input<'_>, station: &Station) -> StreamItem {
        let number = CommitNumber(input.near(self.through));
        let sequence = CommitSequence(1 + input.below(4) as u64);
        let pages = PAGES + u32::from(input.rarely(8));
        match input.below(12) {
            0..=1 => StreamItem::Committed { sequence, number },
            2 => StreamItem::Rejected {
                sequence,
                reason: match input.below(3) {
                    0 => CommitRejection::LogFull,
                    1 => CommitRejection::PredecessorRejected,
                    _ => CommitRejection::Conflict(PageCacheLines::default()),
                },
            },
            3..=4 => StreamItem::Delta(Delta::new(number, input.writes(pages))),
            5..=7 => StreamItem::Page(Box::new(self.page(input, station))),
            8 => {
                StreamItem::CacheLines(Box::new(CacheLineUpdate::new(number, input.writes(PAGES))))
            }
            9 if input.rarely(4) => StreamItem::Token,
            9 => StreamItem::Latest,
            10 => StreamItem::Joined(member(input)),
            _ => StreamItem::Left(Incarnation(input.near(INCARNATION.0))),
        }
    }

    fn page(&self, input: &mut Input<'_>, station: &Station) -> FetchedPage {
        let page = input.pick(&self.requested).unwrap_or_default();
        let length = input.near(PAGE_BYTES as u64).min(2 * PAGE_BYTES as u64) as usize;
        let base = input.near(station.snapshot().0);
        let deltas = (0..input.below(3)).map(|n| {
            let mut writes = input.writes(PAGES);
            if !input.rarely(8) {
                writes = writes.filter_pages(|other| other == page);
            }
            Delta::new(CommitNumber(base.saturating_add(1 + n as u64)), writes)
        });
        let deltas = deltas.collect();
        FetchedPage {
            page: PageNumber(input.near(u64::from(page.0)) as u32),
            base: CommitNumber(base),
            held_from: CommitNumber(input.near(self.through.max(base))),
            content: match input.below(2) {
                _ if input.rarely(16) => PageContent::Bytes(Bytes::new()),
                0 => PageContent::Zero,
                _ => PageContent::Bytes(Bytes::from(vec![input.byte(); length])),
            },
            deltas,
        }
    }
}

fn generation(input: &mut Input<'_>, station: &Station) -> Generation {
    Generation(input.near(u64::from(station.generation().unwrap_or_default().0)) as u32)
}

fn member(input: &mut Input<'_>) -> Member {
    let station = StationId(1 + input.below(3) as u32);
    Member::new(station, Incarnation(input.near(INCARNATION.0)), false)
}

fn rejection(input: &mut Input<'_>) -> SessionRejection {
    match input.below(8) {
        0..=2 => SessionRejection::UnknownIncarnation,
        3 => SessionRejection::RolledBack {
            generation: Generation(input.near(1) as u32),
            rollback_point: CommitNumber(input.near(0)),
        },
        4..=5 => SessionRejection::StationTaken(StationId(1)),
        6 => SessionRejection::Violation(Violation::OutOfOrder),
        _ => SessionRejection::ShuttingDown,
    }
}

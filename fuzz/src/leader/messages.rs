//! Generates the messages of a session: joins, resumes and requests that are valid or nearly so.

use plurix_wire::message::{
    Commit, IncarnationTag, Join, PageCacheLines, PageRange, Request, Resume, ToLeader,
};
use plurix_wire::{
    CacheLineMask, CommitNumber, CommitSequence, Generation, Incarnation, PageNumber, StationId,
    WriteSet,
};

use super::model::Link;
use super::{PAGES, WEAK_PAGES, World};
use crate::input::Input;

impl World {
    pub(super) fn join(&self, input: &mut Input<'_>, _: &Link) -> ToLeader {
        let requests_id = input.byte() % 2 == 1;
        ToLeader::Join(Join {
            station: requests_id.then(|| StationId(input.near(1) as u32)),
            observer: input.rarely(4),
            process: input.below(3) as u64,
            generation: Generation(input.near(u64::from(self.generation.0)) as u32),
            last_seen: CommitNumber(input.near(self.history.logged)),
        })
    }

    pub(super) fn pick_incarnation(&self, input: &mut Input<'_>, link: &Link) -> Incarnation {
        let own = link.member.filter(|_| !input.rarely(8));
        own.or_else(|| input.pick(&self.incarnations))
            .unwrap_or(Incarnation(input.word()))
    }

    pub(super) fn resume(&self, input: &mut Input<'_>, _: &Link) -> ToLeader {
        let incarnation = input.pick(&self.incarnations);
        ToLeader::Resume(Resume {
            incarnation: incarnation.unwrap_or(Incarnation(input.word())),
            process: input.below(3) as u64,
            generation: Generation(input.near(u64::from(self.generation.0)) as u32),
            through: CommitNumber(input.near(self.history.logged)),
            pages: self.ranges(input),
        })
    }

    fn ranges(&self, input: &mut Input<'_>) -> Vec<PageRange> {
        let mut first = 0;
        let ranges = (0..input.below(4)).map(|_| {
            first += input.below(4) as u32;
            let count = input.below(4) as u32;
            let start = PageNumber(input.near(first.into()) as u32);
            let range = PageRange::new(start, input.near(count.into()) as u32);
            first += count;
            without_weak_pages(range)
        });
        ranges.collect()
    }

    pub(super) fn request(&self, input: &mut Input<'_>, link: &Link) -> ToLeader {
        let request = match input.below(10) {
            0..=3 => Request::Commit(self.commit(input, link)),
            4..=6 => Request::Fetch {
                range: without_weak_pages(PageRange::new(
                    PageNumber(input.below(PAGES as usize) as u32),
                    input.near(1) as u32,
                )),
                snapshot: CommitNumber(input.near(self.history.logged)),
            },
            7 => Request::Evict {
                pages: self.ranges(input),
            },
            8 if input.rarely(4) => Request::Durable {
                through: CommitNumber(input.near(self.history.logged)),
            },
            8 if input.rarely(4) => Request::Watch,
            8 if input.rarely(4) => Request::Token {
                attempt_us: input.below(2_000_000) as u32,
            },
            8 if input.rarely(4) => Request::ReturnToken,
            8 => Request::Latest,
            _ if input.rarely(8) => Request::Leave,
            _ if input.rarely(8) => Request::Stats(Box::default()),
            _ => Request::Heartbeat,
        };
        let incarnation = self.pick_incarnation(input, link);
        let generation = Generation(input.near(self.generation.0.into()) as u32);
        ToLeader::Request(IncarnationTag::new(incarnation, generation), request)
    }

    fn commit(&self, input: &mut Input<'_>, link: &Link) -> Commit {
        let mut page = 0;
        let reads = (0..input.below(4)).map(|_| {
            page += input.below(4) as u32;
            let line = input.below(4);
            PageCacheLines::new(PageNumber(page), CacheLineMask(input.near(1 << line)))
        });
        let reads = reads.collect();
        let sequence = input.near(link.sequence.saturating_add(1));
        let pages = match input.rarely(16) {
            true => PAGES + WEAK_PAGES + 1,
            false => PAGES,
        };
        let unsettled = 1 + input.below(4) as u64;
        let follows = match input.below(4) {
            0 => None,
            1 => Some(0),
            _ => Some(input.near(sequence.saturating_sub(1))),
        };
        let writes = match follows {
            Some(_) if input.rarely(4) => WriteSet::default(),
            _ => input.writes(pages),
        };
        Commit {
            sent: None,
            sequence: CommitSequence(sequence),
            acknowledged: CommitSequence(input.near(sequence.saturating_sub(unsettled))),
            snapshot: CommitNumber(input.near(self.history.logged)),
            follows: follows.map(CommitSequence),
            dirty: Vec::new(),
            reads,
            writes,
        }
    }
}

/// Adjusts `range` to exclude the `WEAK_PAGES` pages that only team checkpoints write, by moving it
/// beyond the heap or by ending it before them.
fn without_weak_pages(range: PageRange) -> PageRange {
    let end = u64::from(range.first.0) + u64::from(range.count);
    match range.first.0 {
        _ if end <= u64::from(PAGES) || end > u64::from(PAGES + WEAK_PAGES) => range,
        first if first >= PAGES => PageRange::new(PageNumber(first + WEAK_PAGES), range.count),
        first => PageRange::new(range.first, PAGES - first),
    }
}

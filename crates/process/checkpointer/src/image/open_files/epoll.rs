//! The interest list of an epoll instance.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::os::fd::OwnedFd;

use libc::{EPOLL_CTL_ADD, SYS_close, SYS_dup3, SYS_epoll_ctl};
use rustix::event::epoll;
use serde::{Deserialize, Serialize};

use super::{Creation, Descriptors, Kind, OpenFile};
use crate::error::{Context as _, Error, Result};
use crate::image::descriptor_channel::renumber;
use crate::sys::{Pid, abi};
use crate::tracer::translation::restored;
use crate::tracer::{Batch, HAS_KCMP, Target, is_in_epoll, is_shared};

const ACTION: &str = "restore an epoll instance";

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Epoll(Vec<Interest>);

impl Kind for Epoll {
    fn matches(file: &OpenFile, _: &Target<'_>) -> Result<bool> {
        Ok(file.path == *"anon_inode:[eventpoll]")
    }

    fn capture(file: &OpenFile, process: &mut Target<'_>) -> Result<Self> {
        let all = LazyCell::new(|| {
            Vec::from_iter(OpenFile::of_job(process).map(|it| (it.pid, it.number as u64)))
        });
        let is_same = |(pid, number), kind, other| {
            is_shared([pid, file.pid], kind, [number, other]).unwrap_or(false)
        };
        let is_instance = |it: &(Pid, u64)| is_same(*it, abi::KCMP_FILE, file.number as u64);
        let holders =
            LazyCell::new(|| BTreeMap::from_iter(all.iter().copied().filter(is_instance)));
        let mut counts = BTreeMap::<u64, u32>::new();
        let describe = |[added_as, events, data]: [u64; 3]| {
            let count = counts.entry(added_as).or_default();
            // This is a `struct kcmp_epoll_slot`.
            let slot = [file.number as u32, added_as as u32, *count];
            *count += 1;
            let is_watched = |it: (Pid, u64)| match *HAS_KCMP {
                true => is_same(it, abi::KCMP_EPOLL_TFD, slot.as_ptr() as u64),
                // Only a file that still has its number is found, and only once per number.
                false if it.1 != added_as || slot[2] > 0 => false,
                false if it.0 == file.pid => is_in_epoll(it.0, file.number as u64, it.1),
                false => holders
                    .get(&it.0)
                    .is_some_and(|epoll| is_in_epoll(it.0, *epoll, it.1)),
            };
            let ((pid, current), epoll) = match (file.pid, added_as) {
                usual if is_watched(usual) => (usual, file.number as u64),
                _ => all
                    .iter()
                    .filter(|it| is_watched(**it))
                    .find_map(|it| Some((*it, *holders.get(&it.0)?)))?,
            };
            let event = abi::EpollEvent {
                events: events as u32,
                data: data.to_ne_bytes(),
            };
            Some(Interest {
                pid,
                epoll,
                added_as,
                current,
                event,
            })
        };
        let all: Option<_> = file.info.lines().filter_map(parse).map(describe).collect();
        all.map(Self)
            .ok_or_else(|| Error::Unsupported("watches a closed file with epoll".to_owned()))
    }

    fn create(&self, _: &Creation<'_>) -> Result<OwnedFd> {
        epoll::create(epoll::CreateFlags::CLOEXEC).context(ACTION)
    }
}

impl Epoll {
    /// Adds the calls that restore the interests of process `pid`, whose `table` is complete.
    pub(super) fn watch(&self, pid: Pid, table: &Descriptors, batch: &mut Batch) {
        let spare = table.spare();
        for interest in self.0.iter().filter(|it| restored(it.pid) == pid) {
            interest.restore(batch, interest.epoll, spare, table);
        }
    }
}

/// A file that an epoll instance watches.
#[derive(Debug, Serialize, Deserialize)]
struct Interest {
    /// A process that has both the file and the instance open, the latter as descriptor `epoll`.
    pid: Pid,
    epoll: u64,
    /// The descriptor with which the file was added. It may have been closed or reused since.
    added_as: u64,
    /// A descriptor that refers to the file now.
    current: u64,
    event: abi::EpollEvent,
}

/// Parses a line such as `tfd: 5 events: 19 data: 5 pos:0`.
fn parse(line: &str) -> Option<[u64; 3]> {
    let mut values = line.strip_prefix("tfd:")?.split_whitespace().step_by(2);
    let mut next = |radix| u64::from_str_radix(values.next()?, radix).ok();
    Some([next(10)?, next(16)?, next(16)?])
}

impl Interest {
    /// Adds the calls that make `epoll` watch the file. The descriptor `spare` is unused. The calls
    /// may clear close-on-exec flags and release locks.
    fn restore(&self, batch: &mut Batch, epoll: u64, spare: u64, table: &Descriptors) {
        let (added_as, current) = (self.added_as, self.current);
        let is_moved = added_as != current;
        let is_reused = is_moved && table.is_open(added_as);
        if is_reused {
            renumber(batch, added_as, spare);
        }
        if is_moved {
            batch.call(ACTION, SYS_dup3, &[current, added_as, 0]);
        }
        let epoll = if epoll == added_as { spare } else { epoll };
        let event = batch.put(&self.event);
        let arguments = [epoll, EPOLL_CTL_ADD as u64, added_as, event];
        batch.call(ACTION, SYS_epoll_ctl, &arguments);
        if is_reused {
            renumber(batch, spare, added_as);
        } else if is_moved {
            batch.call(ACTION, SYS_close, &[added_as]);
        }
    }
}

//! The interest list of an epoll instance.

use std::collections::BTreeMap;

use libc::{EPOLL_CTL_ADD, SYS_close, SYS_dup2, SYS_epoll_ctl};
use serde::{Deserialize, Serialize};

use super::channel::renumber;
use crate::error::{Error, Result};
use crate::sys::{self, Pid, abi};
use crate::tracer::Batch;

const ACTION: &str = "restore an epoll instance";

/// A file that an epoll instance watches.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Interest {
    /// The descriptor with which the file was added. It may have been closed or reused since.
    added_as: u64,
    /// A descriptor that refers to the file now.
    current: u64,
    events: u64,
    data: u64,
}

/// Parses a line such as `tfd: 5 events: 19 data: 5 pos:0`.
fn parse(line: &str) -> Option<[u64; 3]> {
    let mut values = line.strip_prefix("tfd:")?.split_whitespace().step_by(2);
    let mut next = |radix| u64::from_str_radix(values.next()?, radix).ok();
    Some([next(10)?, next(16)?, next(16)?])
}

impl Interest {
    /// Parses the `fdinfo` of descriptor `epoll`, in a process that has the `open` descriptors.
    pub(super) fn capture(pid: Pid, epoll: i32, info: &str, open: &[u64]) -> Result<Vec<Self>> {
        let mut counts = BTreeMap::<u64, u32>::new();
        let describe = |[added_as, events, data]: [u64; 3]| {
            let count = counts.entry(added_as).or_default();
            // This is a `struct kcmp_epoll_slot`.
            let slot = [epoll as u32, added_as as u32, *count];
            *count += 1;
            let is_watched = |it: &&u64| {
                sys::is_shared([pid; 2], abi::KCMP_EPOLL_TFD, [**it, slot.as_ptr() as u64])
                    .unwrap_or(false)
            };
            let current = *std::iter::once(&added_as).chain(open).find(is_watched)?;
            Some(Self {
                added_as,
                current,
                events,
                data,
            })
        };
        let all: Option<_> = info.lines().filter_map(parse).map(describe).collect();
        all.ok_or_else(|| Error::Unsupported("watches a closed file with epoll".to_owned()))
    }

    /// Adds the calls that make `epoll` watch the file. The descriptor `spare` is unused. The calls
    /// may clear close-on-exec flags and release locks.
    pub(super) fn restore(
        &self,
        batch: &mut Batch,
        epoll: u64,
        spare: u64,
        is_open: impl Fn(u64) -> bool,
    ) {
        let Self {
            added_as,
            current,
            events,
            data,
        } = *self;
        let is_moved = added_as != current;
        let is_reused = is_moved && is_open(added_as);
        if is_reused {
            renumber(batch, added_as, spare);
        }
        if is_moved {
            batch.call(ACTION, SYS_dup2, &[current, added_as]);
        }
        let epoll = if epoll == added_as { spare } else { epoll };
        // `struct epoll_event` is packed.
        let event = batch.put(&[events as u32, data as u32, (data >> 32) as u32]);
        batch.call(
            ACTION,
            SYS_epoll_ctl,
            &[epoll, EPOLL_CTL_ADD as u64, added_as, event],
        );
        if is_reused {
            renumber(batch, spare, added_as);
        } else if is_moved {
            batch.call(ACTION, SYS_close, &[added_as]);
        }
    }
}

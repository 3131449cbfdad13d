//! The interest list of an epoll instance.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::os::fd::OwnedFd;

use libc::{EPOLL_CTL_ADD, SYS_close, SYS_dup3, SYS_epoll_ctl};
use rustix::event::epoll;
use serde::{Deserialize, Serialize};

use super::{Creation, Descriptors, Kind, OpenFile, ProcessFd};
use crate::error::{Context as _, Result, unsupported};
use crate::image::descriptor_channel::renumber;
use crate::sys::{Pid, abi};
use crate::tracer::translation::restored as restored_id;
use crate::tracer::{Batch, HAS_KCMP, Target, is_in_epoll};

const ACTION: &str = "restore an epoll instance";

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Epoll(Vec<Interest>);

impl Kind for Epoll {
    fn matches(file: &OpenFile, _: &Target<'_>) -> Result<bool> {
        Ok(file.path == *"anon_inode:[eventpoll]")
    }

    /// Saves the interest list of the epoll instance `file`. The kernel shows only the number with
    /// which each file was added, which may have been closed or reused since. So this searches the
    /// job for a current descriptor, through which a restore can add the file again.
    fn capture(file: &OpenFile, process: &mut Target<'_>) -> Result<Self> {
        let search = Search {
            process,
            instance: file.process_fd(),
            descriptors: OnceCell::new(),
            instance_numbers: OnceCell::new(),
        };
        let mut interests = Vec::new();
        for (entry, event) in parse_interest_list(&file.info) {
            let Some((watched, instance_number)) = search.find(entry) else {
                return unsupported("watches a closed file with epoll");
            };
            interests.push(Interest {
                pid: watched.pid,
                epoll: instance_number as u64,
                added_as: entry.added_as as u64,
                current: watched.number as u64,
                event,
            });
        }
        Ok(Self(interests))
    }

    fn create(&self, _: &Creation<'_>) -> Result<OwnedFd> {
        epoll::create(epoll::CreateFlags::CLOEXEC).context(ACTION)
    }
}

impl Epoll {
    /// Adds the calls that restore the interests of process `pid`, whose `table` is complete.
    pub(super) fn restore_interests(&self, pid: Pid, table: &Descriptors, batch: &mut Batch) {
        let spare = table.spare();
        for interest in self.0.iter().filter(|it| restored_id(it.pid) == pid) {
            interest.restore(batch, spare, table);
        }
    }
}

/// Identifies an entry in an interest list.
#[derive(Clone, Copy)]
struct Entry {
    /// The descriptor with which the file was added.
    added_as: i32,
    /// Number of earlier entries with the same descriptor.
    position: u32,
}

/// Finds descriptors for the files that one epoll instance watches.
struct Search<'a, 'b> {
    process: &'a Target<'b>,
    instance: ProcessFd,
    /// The results of the methods with these names, which are slow and rarely needed.
    descriptors: OnceCell<Vec<ProcessFd>>,
    instance_numbers: OnceCell<BTreeMap<Pid, i32>>,
}

impl Search<'_, '_> {
    /// Searches the job for a descriptor of the file that the epoll instance watches as `entry`. A
    /// restore adds the file from within one process, so that process must have the instance open
    /// too. Returns the file's descriptor, and the instance's descriptor number in that process.
    fn find(&self, entry: Entry) -> Option<(ProcessFd, i32)> {
        // Usually, the file still has the descriptor with which it was added.
        let usual = ProcessFd {
            pid: self.instance.pid,
            number: entry.added_as,
        };
        if self.is_watched(usual, entry) {
            return Some((usual, self.instance.number));
        }

        for &candidate in self.descriptors() {
            if self.is_watched(candidate, entry)
                && let Some(&instance_number) = self.instance_numbers().get(&candidate.pid)
            {
                return Some((candidate, instance_number));
            }
        }
        None
    }

    /// Returns whether the descriptor `candidate` refers to the file that the epoll instance
    /// watches as `entry` of its interest list.
    fn is_watched(&self, candidate: ProcessFd, entry: Entry) -> bool {
        if *HAS_KCMP {
            self.compare_with_kcmp(candidate, entry)
        } else {
            self.probe_for_entry(candidate, entry)
        }
    }

    /// Asks `kcmp(2)` whether `candidate` refers to the file of the epoll instance's `entry`.
    fn compare_with_kcmp(&self, candidate: ProcessFd, entry: Entry) -> bool {
        // This is a `struct kcmp_epoll_slot`, which selects the entry to compare with.
        let slot = [
            self.instance.number as u32,
            entry.added_as as u32,
            entry.position,
        ];
        let arguments = [candidate.number as u64, slot.as_ptr() as u64];
        let pids = [candidate.pid, self.instance.pid];
        crate::sys::kcmp(pids, abi::KCMP_EPOLL_TFD, arguments).unwrap_or(false)
    }

    /// Returns whether `candidate` refers to the file of the epoll instance's `entry`, on a host
    /// without `kcmp`. The candidate's process tests whether the instance watches that descriptor.
    fn probe_for_entry(&self, candidate: ProcessFd, entry: Entry) -> bool {
        let ProcessFd { pid, number } = candidate;
        // A probe finds only a file that still has its original number, and cannot distinguish
        // several entries with the same number.
        if number != entry.added_as || entry.position > 0 {
            return false;
        }

        // The process needs its own descriptor of the instance.
        let epoll = if pid == self.instance.pid {
            Some(self.instance.number)
        } else {
            self.instance_numbers().get(&pid).copied()
        };
        epoll.is_some_and(|epoll| is_in_epoll(pid, epoll as u64, number as u64))
    }

    /// Returns all descriptors of the job.
    fn descriptors(&self) -> &[ProcessFd] {
        self.descriptors.get_or_init(|| {
            OpenFile::of_job(self.process)
                .map(|file| file.process_fd())
                .collect()
        })
    }

    /// Returns a descriptor of the instance in each process that has it open.
    fn instance_numbers(&self) -> &BTreeMap<Pid, i32> {
        self.instance_numbers.get_or_init(|| {
            self.descriptors()
                .iter()
                .filter(|descriptor| descriptor.shares_description(self.instance))
                .map(|descriptor| (descriptor.pid, descriptor.number))
                .collect()
        })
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

/// Iterates over the entries in the `fdinfo` of an epoll instance, each with its `epoll_event`.
fn parse_interest_list(fdinfo: &str) -> impl Iterator<Item = (Entry, abi::EpollEvent)> {
    // Several files can have been added with the same number. The kernel distinguishes them by
    // their position among the entries with that number.
    let mut next_positions = BTreeMap::<u64, u32>::new();
    let lines = fdinfo.lines().filter_map(parse_line);
    lines.map(move |(added_as, event)| {
        let next_position = next_positions.entry(added_as).or_insert(0);
        let entry = Entry {
            added_as: added_as as i32,
            position: *next_position,
        };
        *next_position += 1;
        (entry, event)
    })
}

/// Parses a line of an epoll instance's `fdinfo`, such as `tfd: 5 events: 19 data: 5 pos:0`, into
/// the watched descriptor and its `epoll_event`. Returns `None` for other lines.
fn parse_line(line: &str) -> Option<(u64, abi::EpollEvent)> {
    // Values alternate with labels. The descriptor is decimal, and the others are hexadecimal.
    let mut values = line.strip_prefix("tfd:")?.split_whitespace().step_by(2);
    let mut next = |radix| u64::from_str_radix(values.next()?, radix).ok();
    let added_as = next(10)?;
    let event = abi::EpollEvent {
        events: next(16)? as u32,
        data: next(16)?.to_ne_bytes(),
    };
    Some((added_as, event))
}

impl Interest {
    /// Adds the calls to `batch` that put one file back into an epoll instance's interest list.
    ///
    /// The kernel identifies an entry by the file and by the descriptor number with which it was
    /// added. If the file now has another number, it therefore gets the old one for a moment.
    /// `table` lists the open descriptors, and `spare` is an unused number. Moving descriptors
    /// clears close-on-exec flags and releases locks, so the caller restores those afterwards.
    fn restore(&self, batch: &mut Batch, spare: u64, table: &Descriptors) {
        let Self {
            epoll,
            added_as,
            current,
            ..
        } = *self;
        if added_as == current {
            self.add_to_instance(batch, epoll);
            return;
        }

        // If another file has the old number, park that file at `spare` in the meantime.
        let is_number_taken = table.is_open(added_as);
        if is_number_taken {
            renumber(batch, added_as, spare);
        }
        // The parked file may be the epoll instance itself.
        let instance = if epoll == added_as { spare } else { epoll };

        batch.call(ACTION, SYS_dup3, &[current, added_as, 0]);
        self.add_to_instance(batch, instance);

        if is_number_taken {
            renumber(batch, spare, added_as);
        } else {
            batch.call(ACTION, SYS_close, &[added_as]);
        }
    }

    /// Adds the call to `batch` that makes the epoll `instance` watch the descriptor `added_as`.
    fn add_to_instance(&self, batch: &mut Batch, instance: u64) {
        let event = batch.put(&self.event);
        let arguments = [instance, EPOLL_CTL_ADD as u64, self.added_as, event];
        batch.call(ACTION, SYS_epoll_ctl, &arguments);
    }
}

//! Retains a page briefly after a thread has waited for it, so that the thread can repeat its
//! access before another node takes the page (Fleisch and Popek, "Mirage", SOSP 1989).

use std::collections::BTreeMap;

use super::NodeState;
use crate::{Access, ByAccess, Micros, Pages, ThreadId};

const LENGTH: ByAccess<Micros> = ByAccess {
    read: 20,
    write: 30,
};

/// The hold window of each thread that has just received a page.
#[derive(Debug, Default)]
pub(super) struct HoldWindows(BTreeMap<ThreadId, Window>);

#[derive(Debug)]
struct Window {
    page: Pages,
    access: Access,
    /// `None` until the window is first checked for expiry. It starts only then, so the time that
    /// the cache needs to map pages does not shorten it.
    end: Option<Micros>,
}

impl HoldWindows {
    /// Opens a *hold window*: retains `page`, to which `thread` has just gained `access`, so that
    /// the thread can repeat its faulting instruction before another node takes the page. This
    /// replaces the thread's previous window.
    pub(super) fn open(&mut self, thread: ThreadId, page: Pages, access: Access) {
        let window = Window {
            page,
            access,
            end: None,
        };
        self.0.insert(thread, window);
    }

    /// Ends the window of `thread`, which has faulted again.
    pub(super) fn close(&mut self, thread: ThreadId) {
        self.0.remove(&thread);
    }

    /// Ends the windows that are over, or all of them if the threads are idle.
    pub(super) fn expire(&mut self, node_state: NodeState, now: Micros) {
        self.0.retain(|_, window| {
            let end = *window.end.get_or_insert(now + LENGTH[window.access]);
            end > now && node_state != NodeState::Idle
        });
    }

    /// Returns the mask of those `pages` that a window retains.
    pub(super) fn held(&self, pages: Pages) -> u64 {
        self.0
            .values()
            .fold(0, |mask, window| mask | pages.overlap(window.page))
    }

    /// Returns when the first window ends, or `now` if one has not started. The caller has read
    /// that time before it has mapped the window's page.
    pub(super) fn deadline(&self, now: Micros) -> Option<Micros> {
        self.0.values().map(|it| it.end.unwrap_or(now)).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_starts_after_its_page_has_been_mapped() {
        let (mut windows, page) = (HoldWindows::default(), Pages::at(0));
        let (before_mapping, after_mapping) = (1000, 2000);
        windows.open(1, page, Access::Write);
        assert_eq!(windows.deadline(before_mapping), Some(before_mapping));

        windows.expire(NodeState::Running, after_mapping);
        assert_eq!(windows.held(page), page.mask);
        let end = after_mapping + LENGTH.write;
        assert_eq!(windows.deadline(after_mapping), Some(end));
    }
}

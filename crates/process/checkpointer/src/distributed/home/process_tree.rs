//! The methods through which a [`ProcessTree`] uses its [`Home`].

use super::{Home, Phase};
use crate::distributed::{Link, Profile};
use crate::error::{Error, Result};
use crate::tracer::ProcessTree;

impl ProcessTree {
    /// Lets the program's threads run on other hosts as soon as one is [attached](Self::attach).
    pub fn set_home(&mut self, home: Home) {
        self.home = Some(Box::new(home));
    }

    /// Adds a node. The threads are redistributed if they already are distributed.
    pub fn attach(&mut self, link: Link) {
        if let Some(home) = &mut self.home {
            home.peers.join(link);
            if home.phase != Phase::Local && home.fits_at_home() {
                home.request_gather(None);
            }
        }
    }

    /// Returns whether the threads are on their nodes, or are paused there.
    #[must_use]
    pub fn is_distributed(&self) -> bool {
        self.home
            .as_ref()
            .is_some_and(|it| it.phase != Phase::Local)
    }

    /// Returns the measurements of a program that has ended.
    pub fn take_profile(&mut self) -> Profile {
        let allocations = std::mem::take(&mut self.allocations);
        let profile = self.home.as_mut().map(|it| it.take_profile(allocations));
        profile.unwrap_or_default()
    }

    /// Calls a method of the home, if there is one. An error ends the distribution.
    pub(crate) fn with_home<T: Default>(
        &mut self,
        method: impl FnOnce(&mut Home, &mut Self) -> Result<T>,
    ) -> Result<T> {
        let Some(mut home) = self.home.take() else {
            return Ok(T::default());
        };
        let result = match home.phase {
            Phase::Ended => Err(Error::Gone),
            _ => method(&mut home, self),
        };
        if result.is_err() && home.phase != Phase::Local {
            home.end(self, &result);
        }
        self.home = Some(home);
        result
    }
}

impl Home {
    /// Ends the distribution after an error. The deputies must never run the program's code, so the
    /// process is killed. The job continues only if something else has ended that process.
    fn end<T>(&mut self, tree: &mut ProcessTree, result: &Result<T>) {
        if self.phase == Phase::Ended {
            return;
        }
        // The process may have exited.
        let _ = crate::sys::kill(self.memory.pid, libc::SIGKILL);
        if matches!(result, Err(Error::Gone)) && self.clear(tree).is_ok() {
            return;
        }
        tree.signal(libc::SIGKILL);
        self.enter(Phase::Ended);
        self.node = None;
    }
}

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

    /// Calls `method` on the `Home`, which coordinates the threads that run on other hosts. Returns
    /// `T::default()` if the job has none.
    ///
    /// An error while the threads are distributed kills their process, which cannot continue
    /// without the nodes, and usually the whole job. After the latter, the phase is `Ended`, and
    /// every call fails with `Error::Gone`.
    pub(crate) fn with_home<T: Default>(
        &mut self,
        method: impl FnOnce(&mut Home, &mut Self) -> Result<T>,
    ) -> Result<T> {
        // The home is taken out for the call, so that `method` can borrow the rest of `self`.
        let Some(mut home) = self.home.take() else {
            return Ok(T::default());
        };
        let result = match home.phase {
            Phase::Ended => Err(Error::Gone),
            _ => method(&mut home, self),
        };
        if result.is_err() && home.phase != Phase::Local {
            home.kill_after_error(self, &result);
        }
        self.home = Some(home);
        result
    }
}

impl Home {
    /// Kills the distributed process after the error in `result`. Its registers and pages are on
    /// the nodes, so its original threads must never continue.
    ///
    /// `Error::Gone` means that something else has already ended that process. The job's other
    /// processes then continue locally. After any other error, the whole job is killed.
    fn kill_after_error<T>(&mut self, tree: &mut ProcessTree, result: &Result<T>) {
        // The job was already killed after an earlier error.
        if self.phase == Phase::Ended {
            return;
        }

        // The call fails if the process has already exited, which is harmless.
        let _ = crate::sys::kill(self.memory.pid, libc::SIGKILL);
        if matches!(result, Err(Error::Gone)) {
            // Discard the state of the distribution. If that fails, the job is killed after all.
            let is_cleared = self.clear(tree).is_ok();
            if is_cleared {
                return;
            }
        }

        // Kill every process of the job.
        tree.signal(libc::SIGKILL);
        self.enter(Phase::Ended);

        // Dropping this host's node kills the process in which it runs threads.
        self.node = None;
    }
}

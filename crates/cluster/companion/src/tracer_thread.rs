//! The event loop of the companion's main thread, and the calls that other threads make to it.
//!
//! The kernel accepts `ptrace` requests only from the thread that has attached to the program.

use std::os::fd::AsFd as _;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard};

use plurix_checkpointer::distributed::Link;
use plurix_checkpointer::{Error, Exit, Host, ProcessTree, Result};

use crate::lock;
use crate::pause_clock::PauseClock;
use crate::waker::Waker;

type Call = Box<dyn FnOnce(&mut ProcessTree, &mut dyn Host) + Send>;

/// A handle through which other threads run functions on the tracer thread.
#[derive(Debug, Clone)]
pub(crate) struct TracerThread {
    calls: Sender<Call>,
    pause_clock: Arc<Mutex<PauseClock>>,
    waker: Arc<Waker>,
}

impl TracerThread {
    /// Returns a handle through which any thread can run functions on the tracer thread, and the
    /// loop that the tracer thread must run to execute them.
    pub(crate) fn new() -> Result<(Self, TracerLoop)> {
        let (sender, receiver) = channel();
        let waker = Arc::new(Waker::new()?);
        let handle = Self {
            calls: sender,
            pause_clock: Arc::default(),
            waker: Arc::clone(&waker),
        };
        let event_loop = TracerLoop {
            calls: receiver,
            waker,
        };
        Ok((handle, event_loop))
    }

    /// Returns the clock that a thread must start before it pauses the program.
    pub(crate) fn pause_clock(&self) -> MutexGuard<'_, PauseClock> {
        lock(&self.pause_clock)
    }

    /// Resumes the program if it is paused, and stops the pause clock.
    pub(crate) fn resume_program(&self) -> Result<()> {
        self.call(|tree, _| tree.resume())?;
        self.pause_clock().stop();
        Ok(())
    }

    /// Makes the tracer thread look for new connections.
    pub(crate) fn wake(&self) {
        self.waker.wake();
    }

    /// Runs `function` on the tracer thread, which alone may use `ptrace` on the program, and
    /// blocks until it returns. Fails with [`Error::Gone`] if the program has ended, because the
    /// tracer thread's loop then drops the call.
    pub(crate) fn call<T: Send + 'static>(
        &self,
        function: impl FnOnce(&mut ProcessTree, &mut dyn Host) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (reply, result) = channel();
        let call: Call = Box::new(move |tree, host| drop(reply.send(function(tree, host))));
        self.calls.send(call).map_err(|_| Error::Gone)?;
        self.waker.wake();
        result.recv().unwrap_or(Err(Error::Gone))
    }
}

/// The receiving end of a [`TracerThread`].
pub(crate) struct TracerLoop {
    calls: Receiver<Call>,
    waker: Arc<Waker>,
}

impl TracerLoop {
    /// Handles the program's events, new connections to other stations, and the calls of other
    /// threads, until the program ends.
    pub(crate) fn run(
        self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        new_links: &Receiver<Option<Link>>,
    ) -> Result<Exit> {
        loop {
            // This returns `None` when another thread has used the waker.
            if let Some(exit) = tree.run(host, self.waker.as_fd())? {
                return Ok(exit);
            }
            // Reset before draining, so that a message that arrives meanwhile wakes the loop again.
            self.waker.reset();
            // Let the program's threads use each newly connected station. A `None` in the channel
            // is a failed attempt to connect.
            for link in new_links.try_iter().flatten() {
                tree.attach(link);
            }
            for call in self.calls.try_iter() {
                call(tree, host);
            }
        }
    }
}

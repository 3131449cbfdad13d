//! A background thread that runs jobs sequentially, so that callers do not block on the disk.

use std::io;
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use std::thread::{self, JoinHandle};

/// A thread that runs jobs of type `J` in FIFO order and returns outcomes of type `O`.
pub(crate) struct Worker<J, O> {
    /// Dropping the sender stops the thread.
    jobs: Option<Sender<J>>,
    outcomes: Receiver<O>,
    thread: Option<JoinHandle<()>>,
    /// Number of jobs whose outcome has not been received.
    pub(super) pending: usize,
}

impl<J: Send + 'static, O: Send + 'static> Worker<J, O> {
    /// Starts the thread. It calls `work` for each job, sends the outcome, and then calls `done`.
    #[expect(
        clippy::disallowed_methods,
        reason = "the thread only keeps disk I/O off the driver's threads"
    )]
    pub(crate) fn start(
        name: &str,
        mut work: impl FnMut(J) -> O + Send + 'static,
        done: impl Fn() + Send + 'static,
    ) -> io::Result<Self> {
        let (jobs, queue) = channel();
        let (send, outcomes) = channel();
        let thread = thread::Builder::new().name(name.into()).spawn(move || {
            for job in queue {
                // The receiver may be disconnected if the store is being dropped.
                let _ = send.send(work(job));
                done();
            }
        })?;
        Ok(Self {
            jobs: Some(jobs),
            outcomes,
            thread: Some(thread),
            pending: 0,
        })
    }

    /// Queues a job. If the thread has exited, `poll` and `wait` report the error.
    pub(crate) fn send(&mut self, job: J) {
        self.pending += 1;
        let jobs = self.jobs.as_ref().expect("the sender exists until drop");
        let _ = jobs.send(job);
    }

    /// Returns the next outcome, if one is ready.
    pub(crate) fn poll(&mut self) -> Option<io::Result<O>> {
        match self.outcomes.try_recv() {
            Ok(outcome) => {
                self.pending -= 1;
                Some(Ok(outcome))
            }
            Err(TryRecvError::Empty) => None,
            Err(TryRecvError::Disconnected) => Some(Err(worker_exited())),
        }
    }

    /// Waits for the next outcome.
    pub(crate) fn wait(&mut self) -> io::Result<O> {
        let outcome = self.outcomes.recv().map_err(|_| worker_exited())?;
        self.pending -= 1;
        Ok(outcome)
    }
}

impl<J, O> Drop for Worker<J, O> {
    fn drop(&mut self) {
        drop(self.jobs.take());
        if let Some(thread) = self.thread.take() {
            // A panic in the thread has already been reported, and `drop` must not panic again.
            let _ = thread.join();
        }
    }
}

fn worker_exited() -> io::Error {
    io::Error::other("a background I/O thread of the store has exited")
}

//! The daemon's connections to launchers, which are commands such as `plurix run`. Each launcher
//! connects through its own relay process, and is identified by the number of its connection.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{Receiver, Sender};
use std::time::Duration;

use super::Input;
use crate::protocol::{Reply, spawn_writer};
use crate::threads::{Sink, spawn};

/// Deadline for the last messages to reach a launcher before the daemon exits.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The connection to one launcher.
pub(super) struct Launcher {
    stream: UnixStream,
    pub(super) replies: Sink<Reply>,
    /// Disconnects when the thread that writes the replies has ended.
    flushed: Receiver<()>,
    pub(super) last_seen: Duration,
    /// Set once the launcher has sent `Request::Hold`.
    is_stopping_job: bool,
}

/// The launchers that are connected to the daemon. Times are on the daemon's clock.
#[derive(Default)]
pub(super) struct Launchers {
    by_id: BTreeMap<u64, Launcher>,
    /// Number of connections so far, including the closed ones.
    pub(super) connection_count: u64,
    /// When the last connection or message from any launcher arrived.
    pub(super) last_seen: Duration,
}

impl Launchers {
    /// Registers the launcher that has connected on `stream`, and returns its id. Starts one thread
    /// that passes its requests to the daemon's `inputs`, and one that writes the replies.
    pub(super) fn add(
        &mut self,
        stream: UnixStream,
        inputs: Sender<Input>,
        now: Duration,
    ) -> io::Result<u64> {
        self.connection_count += 1;
        self.last_seen = now;
        let id = self.connection_count;
        let reader = BufReader::new(stream.try_clone()?);
        spawn("plurix-requests", move || {
            // Sending fails only if the daemon is exiting.
            for line in reader.split(b'\n').map_while(Result::ok) {
                let _ = inputs.send(match serde_json::from_slice(&line) {
                    Ok(request) => Input::Request(id, request),
                    // Any other line, such as an empty one, still shows that the launcher is alive.
                    Err(_) => Input::Heartbeat(id),
                });
            }
            let _ = inputs.send(Input::Closed(id));
        })?;
        let (replies, flushed) = spawn_writer(stream.try_clone()?)?;
        let launcher = Launcher {
            replies,
            flushed,
            stream,
            last_seen: now,
            is_stopping_job: false,
        };
        self.by_id.insert(id, launcher);
        Ok(id)
    }

    pub(super) fn get(&self, id: u64) -> Option<&Launcher> {
        self.by_id.get(&id)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Records that a request or a heartbeat of the launcher `id` has arrived.
    pub(super) fn mark_seen(&mut self, id: u64, now: Duration) {
        self.last_seen = now;
        if let Some(launcher) = self.by_id.get_mut(&id) {
            launcher.last_seen = now;
        }
    }

    /// Records that the launcher `id` takes the final checkpoint, and then stops the job.
    pub(super) fn mark_stopping_job(&mut self, id: u64) {
        if let Some(launcher) = self.by_id.get_mut(&id) {
            launcher.is_stopping_job = true;
        }
    }

    pub(super) fn is_any_stopping_job(&self) -> bool {
        self.by_id.values().any(|it| it.is_stopping_job)
    }

    pub(super) fn reply(&self, id: u64, reply: Reply) {
        // A launcher that does not read loses messages rather than blocking the job.
        if let Some(launcher) = self.get(id) {
            (launcher.replies)(reply);
        }
    }

    pub(super) fn broadcast(&self, reply: &Reply) {
        for launcher in self.by_id.values() {
            (launcher.replies)(reply.clone());
        }
    }

    pub(super) fn disconnect(&mut self, id: u64) {
        if let Some(launcher) = self.by_id.remove(&id) {
            // The relay may already have exited.
            let _ = launcher.stream.shutdown(Shutdown::Both);
        }
    }

    /// Closes the connections of the launchers that have sent nothing for `silence_max`.
    pub(super) fn disconnect_silent(&mut self, now: Duration, silence_max: Duration) {
        self.by_id.retain(|_, launcher| {
            let is_alive = now - launcher.last_seen < silence_max;
            if !is_alive {
                // The connection may already be closed.
                let _ = launcher.stream.shutdown(Shutdown::Both);
            }
            is_alive
        });
    }

    /// Waits briefly until the queued replies have been written. The connections close only when
    /// the process exits, so a launcher that sees the close knows that the job's processes have
    /// stopped.
    pub(super) fn flush(self) {
        for launcher in self.by_id.into_values() {
            // This makes the writer thread send its queue and end, which disconnects `flushed`.
            drop(launcher.replies);
            let _ = launcher.flushed.recv_timeout(FLUSH_TIMEOUT);
        }
    }
}

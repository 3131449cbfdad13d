//! A blocking ring endpoint for the threaded tests and the `loom` models. It sleeps in the same way
//! that a real connection sleeps on its socket.

use std::sync::Arc;

#[cfg(loom)]
use loom::sync::Notify as Notifier;
#[cfg(not(loom))]
use notifier::Notifier;

use super::{Rings, WakeOn};

/// A ring endpoint with the notifiers that wake it and its peer.
pub(super) struct BlockingEndpoint {
    rings: Rings,
    /// Emulates the socket: a notification that is sent before the wait is not lost.
    notifier: Arc<Notifier>,
    peer: Arc<Notifier>,
}

impl BlockingEndpoint {
    pub(super) fn pair((creator, opener): (Rings, Rings)) -> (Self, Self) {
        let (creator_notifier, opener_notifier) = <(Arc<Notifier>, Arc<Notifier>)>::default();
        let endpoint = |rings, notifier: &Arc<Notifier>, peer: &Arc<Notifier>| Self {
            rings,
            notifier: Arc::clone(notifier),
            peer: Arc::clone(peer),
        };
        (
            endpoint(creator, &creator_notifier, &opener_notifier),
            endpoint(opener, &opener_notifier, &creator_notifier),
        )
    }

    fn sleep(&self, wake_on: WakeOn) {
        if self.rings.prepare_to_sleep(wake_on) {
            self.notifier.wait();
            self.rings.mark_awake();
        }
    }

    fn wake(&self, event: WakeOn) {
        if self.rings.should_wake(event) {
            self.peer.notify();
        }
    }

    /// Pushes all of `bytes`, blocking while the ring is full.
    pub(super) fn push(&mut self, bytes: &[u8]) {
        let mut at = 0;
        while at < bytes.len() {
            at += self.rings.push([&bytes[at..]]).unwrap();
            self.wake(WakeOn::Input);
            if at < bytes.len() {
                self.sleep(WakeOn::InputOrSpace);
            }
        }
    }

    /// Pulls the available bytes, blocking until there is at least one.
    pub(super) fn pull(&mut self, buffer: &mut [u8]) -> usize {
        loop {
            let count = self.rings.pull(buffer).unwrap();
            if count > 0 {
                self.wake(WakeOn::InputOrSpace);
                return count;
            }
            self.sleep(WakeOn::Input);
        }
    }
}

/// Equivalent of `loom::sync::Notify` for real threads. It detects a lost wake-up with a timeout,
/// whereas loom reports a deadlock.
#[cfg(not(loom))]
mod notifier {
    use std::sync::{Condvar, Mutex};
    use std::time::Duration;

    #[derive(Default)]
    pub(super) struct Notifier {
        notified: Mutex<bool>,
        changed: Condvar,
    }

    impl Notifier {
        pub(super) fn notify(&self) {
            *self.notified.lock().unwrap() = true;
            self.changed.notify_one();
        }

        pub(super) fn wait(&self) {
            let mut notified = self.notified.lock().unwrap();
            while !*notified {
                let limit = Duration::from_secs(20);
                let waited = self.changed.wait_timeout(notified, limit).unwrap();
                assert!(!waited.1.timed_out(), "a wake-up was lost");
                notified = waited.0;
            }
            *notified = false;
        }
    }
}

//! A side of two rings that sleeps, in the way that a connection sleeps on its socket: what the
//! tests between threads and the models of `loom` have in common.

use std::sync::Arc;

#[cfg(loom)]
use loom::sync::Notify as Notifier;
#[cfg(not(loom))]
use notifier::Notifier;

use super::{Rings, WakeOn};

/// A side, and how the two wake each other.
pub(super) struct BlockingEndpoint {
    rings: Rings,
    /// Stands for the socket: what was sent before somebody waits is there when it does.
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

    /// Pushes all of `bytes`, waiting for room.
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

    /// Pulls what is there, waiting for something.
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

/// What `loom` has of its own. There no time passes, and a wake-up that was lost is a deadlock.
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

//! Helpers for background threads.

use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Passes messages to another thread. It never blocks, and drops them once the receiver is gone.
pub(crate) type Sink<M> = Arc<dyn Fn(M) + Send + Sync>;

/// Returns a sink that converts each message and sends it to a channel.
pub(crate) fn sink<M, T: Send + 'static>(
    sender: &Sender<T>,
    convert: impl Fn(M) -> T + Send + Sync + 'static,
) -> Sink<M> {
    let sender = sender.clone();
    Arc::new(move |message| drop(sender.send(convert(message))))
}

/// Starts a named thread that is never joined.
pub fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
    let thread = std::thread::Builder::new().name(name.to_owned());
    thread.spawn(run).map(drop)
}

/// Locks `mutex`, even if another thread has panicked while holding it.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

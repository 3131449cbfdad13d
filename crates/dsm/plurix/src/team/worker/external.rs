//! External state: data outside the regions, such as GPU buffers, that is part of a checkpoint.
//!
//! ```text
//!   phase ─► barrier ─► no checkpoint is due ──────────────────────────────────────► next phase
//!                   └─► save ─► barrier ─► all saved: checkpoint barrier ──────────► next phase
//!                                      └─► a save failed: postpone the checkpoint ─► next phase
//! ```

use std::any::{Any, type_name};
use std::sync::{Mutex, MutexGuard, TryLockError};
use std::time::Instant;

use super::{Memory, Worker};
use crate::error::{Result, is_station_error};
#[cfg(doc)]
use crate::team::Program;
use crate::team::{TeamError, warn};
use crate::threading::MutexExt as _;

/// State of one worker that outlives a phase but is not in a region, such as the buffers of a CUDA
/// or OpenCL device. [`Program::restore`] creates it from regions, and [`save`](Self::save) copies
/// it back before each checkpoint.
///
/// After a failure, every worker drops its external state and restores it from the checkpoint,
/// including the workers of surviving stations. If only the state is lost, as in a driver reset,
/// return [`TeamError::ExternalStateLost`] from the phase or from `save` to roll the team back.
///
/// ```
/// use plurix::Result;
/// use plurix::team::{ExternalState, Phase, Program, Region, Registry, Setup, Worker};
///
/// /// A counter that stands for the memory of a device.
/// struct Counter {
///     value: u64,
///     saved: Region<u64>,
/// }
///
/// impl ExternalState for Counter {
///     fn save(&mut self, worker: &Worker<'_>) -> Result<()> {
///         worker.write_from(self.saved, worker.index(), &[self.value])
///     }
/// }
///
/// struct Count;
///
/// impl Program for Count {
///     type Data = Region<u64>;
///     type Output = u64;
///
///     fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Region<u64>> {
///         setup.region(setup.workers())
///     }
///
///     fn restore(&self, worker: &Worker<'_>, saved: &Region<u64>) -> Result<Registry> {
///         let value = worker.read(*saved, worker.index()..worker.index() + 1)?[0];
///         Ok(Registry::new().with(Counter { value, saved: *saved }))
///     }
///
///     fn phase(&self, worker: &mut Worker<'_>, _: &Region<u64>, n: u64) -> Result<Phase<u64>> {
///         let mut counter = worker.external::<Counter>()?;
///         counter.value += n;
///         Ok(if n < 4 { Phase::Continue } else { Phase::Done(counter.value) })
///     }
/// }
///
/// assert_eq!(plurix::team::run_on_threads(2, &Count)?, [10, 10]);
/// # Ok::<_, plurix::Error>(())
/// ```
pub trait ExternalState: Send + 'static {
    /// Copies the state into regions. It runs on every worker between two phases, when a checkpoint
    /// is due. The regions may still hold what the previous call wrote.
    ///
    /// The worker is paused during the call. Use [`Worker::defer_write`] to finish a long copy in
    /// the background.
    ///
    /// # Errors
    /// An error is printed and cancels this checkpoint. The previous checkpoint stays valid, and
    /// the team continues and tries again after the checkpoint interval.
    fn save(&mut self, worker: &Worker<'_>) -> Result<()>;
}

/// The [external states](ExternalState) of one worker, at most one of each type.
#[derive(Default)]
pub struct Registry {
    states: Vec<Box<dyn LockedState>>,
    /// The error that canceled the latest checkpoint, so that it is printed only once.
    last_error: Option<String>,
}

/// An [`ExternalState`] in a mutex, with its type erased.
trait LockedState: Any + Send + Sync {
    fn save(&self, worker: &Worker<'_>) -> Result<()>;
}

impl<S: ExternalState> LockedState for Mutex<S> {
    fn save(&self, worker: &Worker<'_>) -> Result<()> {
        self.lock_unpoisoned().save(worker)
    }
}

impl Registry {
    /// Creates an empty registry.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds `state`. States are saved in the order in which they were added.
    ///
    /// # Panics
    /// If the registry already has a state of this type.
    #[must_use]
    pub fn with<S: ExternalState>(mut self, state: S) -> Self {
        let name = type_name::<S>();
        assert!(self.find::<S>().is_none(), "{name} is registered twice");
        self.states.push(Box::new(Mutex::new(state)));
        self
    }

    fn find<S: ExternalState>(&self) -> Option<&Mutex<S>> {
        let mut states = self.states.iter();
        states.find_map(|state| (&**state as &dyn Any).downcast_ref())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.states.is_empty()
    }
}

impl Worker<'_> {
    /// Borrows the external state of type `S` that [`Program::restore`] has registered.
    ///
    /// # Errors
    /// [`TeamError::ExternalStateMissing`] if there is none; [`TeamError::ExternalStateBorrowed`]
    /// if it is already borrowed; [`TeamError::IncompatibleOptions`] in a transactional team.
    pub fn external<S: ExternalState>(&self) -> Result<MutexGuard<'_, S>> {
        if matches!(self.memory, Memory::Heap(_)) {
            let message = "external state, such as a GPU, cannot be combined with --model \
                           transactional, which retries phases; use another model";
            return Err(TeamError::IncompatibleOptions(message).into());
        }
        let name = type_name::<S>();
        let state = self.external.find::<S>();
        let state = state.ok_or(TeamError::ExternalStateMissing(name))?;
        match state.try_lock() {
            Ok(state) => Ok(state),
            Err(TryLockError::Poisoned(error)) => Ok(error.into_inner()),
            Err(TryLockError::WouldBlock) => Err(TeamError::ExternalStateBorrowed(name).into()),
        }
    }

    /// Installs the states that the program has restored.
    pub(in crate::team) fn register(&mut self, registry: Registry) -> Result<()> {
        if let Memory::Pages(pages) = &self.memory
            && !registry.is_empty()
            && pages.engine.with(|core| core.peer.message_log().is_some())
        {
            let message = "external state, such as a GPU, cannot be combined with \
                           --message-logging, which replays only regions; remove the option";
            return Err(TeamError::IncompatibleOptions(message).into());
        }
        self.external = registry;
        if !self.external.is_empty() && !matches!(self.memory, Memory::Heap(_)) {
            // A phase must not overwrite data that another worker is still restoring from.
            self.barrier()?;
        }
        Ok(())
    }

    /// Saves the external state of all workers, and takes a checkpoint before `next_phase` if all
    /// succeed. This is a collective operation.
    pub(super) fn checkpoint_external_state(&mut self, next_phase: u64) -> Result<()> {
        let start = Instant::now();
        let is_saved = self.save_external_state()?;
        let all_saved = self.reduce(u8::from(is_saved), u8::min)? == 1;
        if let Memory::Pages(pages) = &self.memory {
            pages.engine.with(|core| {
                if all_saved {
                    core.checkpoints.on_external_state_saved(start.elapsed())
                } else {
                    core.checkpoints.scheduler.postpone()
                }
            });
        }
        if all_saved {
            self.sync().barrier(&[], Some(next_phase))?;
        }
        Ok(())
    }

    /// Returns whether this worker's states were saved. Fails only if the team cannot continue.
    fn save_external_state(&mut self) -> Result<bool> {
        let mut states = self.external.states.iter();
        let Err(error) = states.try_for_each(|state| state.save(self)) else {
            self.external.last_error = None;
            return Ok(true);
        };
        if error.team().is_some_and(TeamError::is_recoverable) || is_station_error(error.kind()) {
            return Err(error);
        }
        let message = error.to_string();
        if self.external.last_error.as_ref() != Some(&message) {
            warn(format_args!(
                "checkpoint canceled, because worker {} cannot save its external state: \
                 {message}; a failure would roll the team back to the previous checkpoint",
                self.index
            ));
        }
        self.external.last_error = Some(message);
        Ok(false)
    }
}

//! The kinds of kernel state that belong to one process.
//!
//! To add a kind, implement [`Resource`] in a new module, list it at the end of this file, and put
//! a program in `tests/resources`. Kinds of open files are in [`open_files`](super::open_files).

use serde::{Deserialize, Serialize};

use crate::error::Result;
use crate::tracer::Target;

/// One kind of state of a process.
pub(super) trait Resource: Sized {
    /// Reads the state of a paused process, or refuses the checkpoint if it cannot be restored.
    fn capture(process: &mut Target<'_>) -> Result<Self>;

    /// Gives the state to a stopped process whose memory, descriptors and threads exist.
    fn restore(&self, process: &mut Target<'_>) -> Result<()>;
}

macro_rules! resources {
    ($($module:ident::$kind:ident,)*) => {
        /// The state of each kind, named after its module.
        #[derive(Debug, Serialize, Deserialize)]
        pub(super) struct Resources {
            $(pub(super) $module: super::$module::$kind,)*
        }

        impl Resource for Resources {
            fn capture(process: &mut Target<'_>) -> Result<Self> {
                Ok(Self { $($module: Resource::capture(process)?,)* })
            }

            fn restore(&self, process: &mut Target<'_>) -> Result<()> {
                // A macro cannot repeat in reverse order, so the steps go into an array.
                let steps: &[fn(&Self, &mut Target<'_>) -> Result<()>] =
                    &[$(|resources, process| resources.$module.restore(process),)*];
                steps.iter().rev().try_for_each(|restore| restore(self, process))
            }
        }
    };
}

// The kinds are captured in this order, and restored in the reverse order.
resources! {
    // A restored thread drops the capability that other kinds may need.
    threads::Threads,
    // Timers precede signals, so that the signal of a timer that expires in between is not lost.
    timers::Timers,
    signals::Signals,
    clocks::Clocks,
    proc_settings::ProcSettings,
    semaphore_undo::SemaphoreUndo,
    memory_layout::MemoryLayout,
    working_directory::WorkingDirectory,
}

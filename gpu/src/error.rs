//! The crate's error type, and its conversion into the error of a phase.

use std::convert::Infallible;
use std::sync::Arc;

use plurix::ErrorKind;
use plurix::team::TeamError;
use postcard::{DeserializerError, SerializerError, UnexpectedEnd};

/// A `Result` whose error type defaults to [`Error`].
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a GPU operation failed. Errors name objects by their labels.
///
/// In a phase, `?` turns [`DeviceLost`](Self::DeviceLost) into a rollback of the team. Any other
/// error ends the program, as the cause of [`TeamError::Aborted`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The host has no Vulkan adapter.
    #[error(
        "no Vulkan adapter found; install the Vulkan driver of the GPU, or a software driver such \
         as Debian's mesa-vulkan-drivers"
    )]
    NoAdapter,
    /// The adapter could not create a device.
    #[error("cannot open the adapter {adapter}: {reason}")]
    NoDevice {
        /// Name and driver of the adapter.
        adapter: String,
        /// The message of wgpu.
        reason: String,
    },
    /// The driver has reset the device, or the program has destroyed it.
    #[error("the GPU device was lost: {0}")]
    DeviceLost(String),
    /// The device has too little memory for the named object or operation.
    #[error("out of device memory for {0}; use smaller resources or more workers")]
    OutOfMemory(String),
    /// An object exceeds one of the adapter's [limits](wgpu::Limits).
    #[error(
        "{object} exceeds the adapter's limit {limit}: {requested} is more than {allowed}; reduce \
         or split it"
    )]
    LimitExceeded {
        /// Kind and label of the object.
        object: String,
        /// Name of the field of [`wgpu::Limits`].
        limit: &'static str,
        /// The value that the object needs.
        requested: u64,
        /// The adapter's limit.
        allowed: u64,
    },
    /// A descriptor, shader, handle or command is invalid.
    #[error("invalid {object}: {reason}")]
    Invalid {
        /// The object or operation.
        object: String,
        /// What is wrong with it.
        reason: String,
    },
    /// The worker's part of the [`Store`](crate::Store) has no room for an object.
    #[error(
        "{object} needs {needed} bytes, but the GPU store has {available} left; raise \
         StoreOptions::capacity"
    )]
    StoreFull {
        /// Kind and label of the object.
        object: String,
        /// Size of the descriptor and the contents, in bytes.
        needed: usize,
        /// Free space, in bytes.
        available: usize,
    },
    /// A command would write the named resource, whose master copy is in the heap.
    #[error(
        "the device must not write {0}, which has Strategy::Reupload; use Strategy::ReadBack or \
         Strategy::Journal, or bind it read-only"
    )]
    ReadOnly(String),
    /// The named [attachment](crate::Gpu::create_attachment) was used before it was cleared.
    #[error(
        "{0} is undefined, because attachments do not outlive a Gpu value; clear it first, or \
         create it with Gpu::create_texture"
    )]
    Undefined(String),
    /// The team or the access to the store has failed.
    #[error(transparent)]
    Team(#[from] plurix::Error),
}

impl Error {
    pub(crate) fn invalid(object: &str, reason: impl ToString) -> Self {
        Self::Invalid {
            object: object.to_owned(),
            reason: reason.to_string(),
        }
    }
}

impl From<SerializerError<Infallible, Infallible>> for Error {
    fn from(error: SerializerError<Infallible, Infallible>) -> Self {
        Self::invalid("record for the GPU store", error)
    }
}

impl From<DeserializerError<UnexpectedEnd, Infallible>> for Error {
    fn from(error: DeserializerError<UnexpectedEnd, Infallible>) -> Self {
        Self::invalid("record in the GPU store", format!("{error:?}"))
    }
}

impl From<Error> for ErrorKind {
    fn from(error: Error) -> Self {
        Self::Team(Box::new(match error {
            Error::Team(error) => return error.into_kind(),
            Error::DeviceLost(_) => TeamError::ExternalStateLost(Arc::new(error)),
            Error::NoAdapter | Error::NoDevice { .. } => TeamError::UnsuitableHost(Arc::new(error)),
            _ => TeamError::Aborted(Arc::new(error)),
        }))
    }
}

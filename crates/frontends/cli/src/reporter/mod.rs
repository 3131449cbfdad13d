//! How page servers, stations and witnesses report events to the user or to their supervisor.

pub(crate) mod events;
pub(crate) mod ready;
pub(crate) mod supervised;
pub(crate) mod timeline;

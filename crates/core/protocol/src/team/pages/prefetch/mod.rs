//! Turns the patterns that [`plurix_prefetch::Detector`] finds in a station's page misses into
//! predictions. The page protocols decide which of the predicted pages to request.

mod sequential;
mod stride;

pub(super) use sequential::SequentialPrefetcher;
pub(super) use stride::{Miss, StridePrefetcher};

//! Prefetchers, which predict a station's next page misses from its earlier ones. They only make
//! predictions. The page protocols decide which of the predicted pages to request.
//!
//! | prefetcher | access pattern | used by |
//! |---|---|---|
//! | [`sequential`] | consecutive pages | all protocols |
//! | [`markov`] | a repeated sequence, or a constant stride | weak and sequential consistency |
//! | [`spatial`] | nearby pages in any order | sequential consistency |

mod markov;
mod sequential;
mod spatial;

pub(super) use markov::{MarkovPrefetcher, Miss};
pub(super) use sequential::SequentialPrefetcher;
pub(super) use spatial::SpatialPrefetcher;

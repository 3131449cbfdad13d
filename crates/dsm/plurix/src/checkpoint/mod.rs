//! When teams and unmodified executables take checkpoints: by a policy, and on request.

mod budget;
mod parallel;
pub(crate) mod request;
mod store;

use std::time::Duration;

use plurix_checkpoint::CheckpointConnector;
pub use plurix_checkpoint::{CheckpointPolicy, Schedule};
use plurix_protocol::team::CheckpointClientSettings;
use plurix_wire::message::IncarnationTag;
use plurix_wire::{Rank, TeamId};

use crate::session::HANDSHAKE_TIMEOUT;
use crate::station::Station;
#[doc(hidden)]
pub use budget::MemoryBudget;
#[doc(hidden)]
pub use parallel::PageSender;
pub use request::request_checkpoint;
#[doc(hidden)]
pub use request::{latest_final_request, request_final_checkpoint};
#[doc(hidden)]
pub use store::{CheckpointStore, CheckpointTicket, Extent};

impl Station {
    /// Returns a connector for the only station of `team`, or `None` if the page server has no
    /// address.
    pub(crate) fn checkpoint_connector(&self, team: TeamId) -> Option<CheckpointConnector> {
        let route = self.route.clone()?;
        let session = self.watch_session();
        let options = self.shared.driver().options.clone();
        Some(CheckpointConnector {
            route,
            cluster: self.cluster(),
            credentials: options.credentials,
            timeout: options.connect_timeout,
            handshake_timeout: HANDSHAKE_TIMEOUT,
            sender: IncarnationTag::new(self.incarnation(), self.generation()),
            settings: CheckpointClientSettings {
                team,
                rank: Rank(0),
                size: 1,
                host: plurix_net::host_id(),
                failure_timeout: session.failure_timeout(),
                bulk_lanes: bulk_lanes(),
                published: Vec::new(),
                digest: None,
            },
            session,
            delay: Duration::ZERO,
        })
    }
}

/// Returns the number of connections over which this process reads from each store. Each has a
/// thread on both sides, and a few are needed to keep a disk busy.
fn bulk_lanes() -> usize {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    (cores / 4).clamp(4, 16)
}

//! The connections from a station's checkpoint client to the shard stores, and the client's clock.

use plurix_protocol::team::LinkId;
use plurix_protocol::{ConnectionId, Span};
use plurix_wire::frame;

use super::oracle::rejections::expect_accepted;
use crate::event_queue::TeamTimer;
use crate::network::Side;
use crate::oracle::Result;
use crate::world::World;

/// Number of times per failure timeout that a checkpoint client is ticked.
const TICKS_PER_TIMEOUT: u64 = 8;

impl World {
    /// Returns the link of a station's current checkpoint client that uses `connection`, if any.
    fn store_link(&self, connection: ConnectionId, station: usize) -> Option<LinkId> {
        let mut links = self.team.epoch.stations[station].checkpointing.links.iter();
        links.find_map(|(link, it)| (*it == connection).then_some(*link))
    }

    /// Handles a frame that a station receives from a store.
    pub(crate) fn on_store_response(
        &mut self,
        connection: ConnectionId,
        station: usize,
        bytes: &[u8],
    ) -> Result<()> {
        let Some(link) = self.store_link(connection, station) else {
            return Ok(());
        };
        let context = format_args!("station {station} cannot decode a store's response");
        let response = expect_accepted(frame::decode(bytes), context)?;
        (self.checkpointing(station).client).handle_store(link, response);
        self.schedule_client_poll(station);
        self.run_client_commands(station)
    }

    /// Notifies a checkpoint client that its connection to a store has closed.
    pub(crate) fn on_store_link_closed(&mut self, id: ConnectionId, station: usize) -> Result<()> {
        let Some(link) = self.store_link(id, station) else {
            return Ok(());
        };
        (self.checkpointing(station).client).on_store_closed(link, "the connection was closed");
        self.schedule_client_poll(station);
        self.run_client_commands(station)
    }

    /// Closes all connections from a station to the stores.
    pub(super) fn close_store_links(&mut self, station: usize, is_lossy: bool) {
        for connection in std::mem::take(&mut self.checkpointing(station).links).into_values() {
            self.close(connection, Side::Client, is_lossy);
        }
    }

    /// Advances the clock of a station's checkpoint client, and schedules the next tick.
    pub(crate) fn tick_checkpoint_client(&mut self, station: usize) -> Result<()> {
        self.schedule_client_tick(station);
        let now = self.members[station].clock.read(self.now);
        let local = self.checkpointing(station);
        local.client.tick(now);
        if local.connection.is_none() && !local.client.is_idle() {
            self.schedule_client_poll(station);
        }
        self.run_client_commands(station)
    }

    pub(super) fn schedule_client_tick(&mut self, station: usize) {
        let period = Span(self.plan.team.store_timeout().0 / TICKS_PER_TIMEOUT);
        self.schedule_team_timer(station, period, TeamTimer::CheckpointClientTick);
    }
}

//! Counts the leader's traffic and records its inputs for replay.

use plurix_protocol::Time;
use plurix_wire::message::{StreamItem, ToStation};

use super::{Input, ScaleMetrics};
use crate::network::Side;

/// The traffic counters and the recorded inputs of the leader.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    pub(super) metrics: ScaleMetrics,
    pub(super) inputs: Vec<(Time, Input)>,
}

impl Meter {
    /// Counts a frame sent to the leader or to a station.
    pub(crate) fn on_frame_sent(&mut self, to: Side, bytes: usize) {
        let traffic = match to {
            Side::Server => &mut self.metrics.to_leader,
            Side::Client => &mut self.metrics.to_stations,
        };
        traffic.messages += 1;
        traffic.bytes += bytes as u64;
    }

    /// Counts the batches and deltas that the leader sends.
    pub(crate) fn on_message_to_station(&mut self, message: &ToStation) {
        if let ToStation::Batch(batch) = message {
            let is_delta = |item: &&StreamItem| matches!(item, StreamItem::Delta(_));
            self.metrics.deltas += batch.items.iter().filter(is_delta).count() as u64;
            self.metrics.batches += 1;
        }
    }

    /// Records an input of the leader, with the time on the leader's clock.
    pub(crate) fn on_leader_input(&mut self, now: Time, input: Input) {
        self.inputs.push((now, input));
    }
}

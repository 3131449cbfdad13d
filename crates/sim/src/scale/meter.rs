//! Counters at the leader's door.

use plurix_protocol::Time;
use plurix_wire::message::{StreamItem, ToStation};

use super::{Input, ScaleMetrics};
use crate::network::Side;

/// What went through, and what the leader took.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    pub(super) metrics: ScaleMetrics,
    pub(super) inputs: Vec<(Time, Input)>,
}

impl Meter {
    /// A frame leaves for the leader or a station.
    pub(crate) fn on_frame_sent(&mut self, to: Side, bytes: usize) {
        let traffic = match to {
            Side::Server => &mut self.metrics.to_leader,
            Side::Client => &mut self.metrics.to_stations,
        };
        traffic.messages += 1;
        traffic.bytes += bytes as u64;
    }

    /// The leader tells a station what is new.
    pub(crate) fn on_message_to_station(&mut self, message: &ToStation) {
        if let ToStation::Batch(batch) = message {
            let is_delta = |item: &&StreamItem| matches!(item, StreamItem::Delta(_));
            self.metrics.deltas += batch.items.iter().filter(is_delta).count() as u64;
            self.metrics.batches += 1;
        }
    }

    /// The leader takes something, by its own clock.
    pub(crate) fn on_leader_input(&mut self, now: Time, input: Input) {
        self.inputs.push((now, input));
    }
}

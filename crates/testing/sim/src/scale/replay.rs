//! Measures the leader's CPU time in isolation, by replaying its recorded inputs and their
//! timestamps on a second leader. Inputs are timed in chunks, to amortize the cost of reading the
//! clock.
//!
//! ```text
//!   frames --decode--> events --handle, poll, batch--> messages --encode--> frames
//!           codec_ns           leader_ns                         codec_ns
//! ```

use std::time::Duration;

use plurix_protocol::leader::{self, Command, Leader};
use plurix_protocol::{ConnectionId, Time};
use plurix_wire::Term;
use plurix_wire::frame;
use plurix_wire::message::{ToLeader, ToStation};

use super::Clock;
use crate::world::encode;

/// Free log space to report, large enough that the log never fills.
const LOG_SPACE: u64 = 1 << 40;
/// Number of inputs timed together.
const CHUNK_LEN: usize = 2048;

/// An input of the leader.
#[derive(Debug)]
pub(crate) enum Input {
    /// A frame on a connection.
    Frame(ConnectionId, Vec<u8>),
    Tick,
}

/// Messages from the leader, each with its destination.
type Outgoing = Vec<(ConnectionId, ToStation)>;

/// Returns a newly started leader of an empty heap.
fn start_leader(settings: leader::Settings) -> Leader {
    let mut leader = Leader::new(settings);
    leader.start(Time(0), Term(1), None);
    leader.handle(Time(0), leader::Event::LogSpace(LOG_SPACE));
    leader
}

/// Decodes an input into a leader event.
fn event(input: &Input) -> leader::Event {
    match input {
        Input::Frame(connection, bytes) => leader::Event::Message(
            *connection,
            frame::decode::<ToLeader>(bytes).expect("the simulator encoded this frame"),
        ),
        Input::Tick => leader::Event::Tick,
    }
}

/// Passes an event to the leader and collects all resulting messages.
fn feed(leader: &mut Leader, now: Time, event: leader::Event, outgoing: &mut Outgoing) {
    leader.handle(now, event);
    while let Some(command) = leader.poll() {
        match command {
            Command::Append(_) => leader.handle(now, leader::Event::LogSpace(LOG_SPACE)),
            Command::Send(connection, message) => outgoing.push((connection, message)),
            other => panic!("unexpected leader command in a run without faults: {other:?}"),
        }
    }
    while let Some(connection) = leader.flushable(now) {
        let batch = leader.batch(now, connection);
        outgoing.extend(batch.map(|message| (connection, message)));
    }
}

/// The measurements of a replay.
#[derive(Debug, Default)]
pub(super) struct Cost {
    pub(super) leader: Duration,
    pub(super) codec: Duration,
    /// Number of messages that the leader sent.
    pub(super) messages: u64,
}

/// Replays `inputs` and measures them, except for the first `skip`, which only warm up the leader.
pub(super) fn replay(
    settings: leader::Settings,
    inputs: &[(Time, Input)],
    skip: usize,
    clock: Clock<'_>,
) -> Cost {
    let mut leader = start_leader(settings);
    let (before, measured) = inputs.split_at(skip);
    for (now, input) in before {
        feed(&mut leader, *now, event(input), &mut Vec::new());
    }
    let mut cost = Cost::default();
    for chunk in measured.chunks(CHUNK_LEN) {
        let begun = clock();
        let decode = |(now, input): &(Time, Input)| (*now, event(input));
        let events: Vec<_> = chunk.iter().map(decode).collect();
        let decoded = clock();
        let mut outgoing = Vec::new();
        for (now, event) in events {
            feed(&mut leader, now, event, &mut outgoing);
        }
        let handled = clock();
        let frames: Vec<_> = outgoing.iter().map(|(_, sent)| encode(sent)).collect();
        let encoded = clock();
        cost.leader += handled.saturating_sub(decoded);
        cost.codec += decoded.saturating_sub(begun) + encoded.saturating_sub(handled);
        cost.messages += frames.len() as u64;
    }
    cost
}

//! The handshake by which the home makes another host a node.
//!
//! ```text
//!   home ── Offer ──► node      which checks its CPU,
//!        ◄─ GetClocks ──        measures the offset of its clocks (repeatedly),
//!        ── Clocks ──►
//!        ◄─ Ready ──            and creates its shadow process
//! ```

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use plurix_coherence::NodeId;
use plurix_net::{Connection, NetError};
use plurix_wire::frame::Message;
use serde::{Deserialize, Serialize};

use super::Invalidation;
use super::affinity::Cpus;
use crate::error::{Error, Result};
use crate::image::monotonic_clocks;
use crate::{CpuFeatures, Resources};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of round trips of which the fastest synchronizes the clocks (Cristian, "Probabilistic
/// clock synchronization", Distributed Computing 1989).
const CLOCK_SAMPLES: usize = 16;

/// What a node must know about a program before it can run its threads.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Offer {
    pub(super) cpu: CpuFeatures,
    pub(super) is_profiling: bool,
    pub(super) invalidation: Invalidation,
    /// By how many nanoseconds the program's monotonic clocks are ahead of the home's companion.
    pub(super) clock_shifts: [i64; 2],
}

impl Offer {
    /// Reads the monotonic clocks as the program sees them, which differs from this process's view
    /// after a restore.
    fn program_clocks(&self) -> [i64; 2] {
        let own_clocks = monotonic_clocks();
        std::array::from_fn(|clock| own_clocks[clock] + self.clock_shifts[clock])
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Handshake {
    Offer(Offer),
    GetClocks,
    Clocks([i64; 2]),
    /// Has the node's CPUs, and the number of bytes of memory that are available to it.
    Ready(Cpus, u64),
    /// Identifies a node that has connected to another one.
    Hello(NodeId),
}

impl Message for Handshake {}

/// The home's connection to a node that is ready to run threads.
#[derive(Debug)]
pub struct Link {
    pub(super) connection: Connection,
    /// Names the node in messages.
    pub(super) name: String,
    /// Where other nodes can connect to the node.
    pub(super) address: String,
    pub(super) cpus: Cpus,
    /// In bytes, at the time of the handshake.
    available_memory: u64,
}

impl Link {
    /// Performs the home's side of the handshake that makes another host a node, which can then run
    /// some of the program's threads. Sends the `offer` on `connection`, answers the requests with
    /// which the node synchronizes its clocks, and returns when the node is ready.
    ///
    /// `name` identifies the node in messages to the user. Other nodes connect to it at `address`.
    ///
    /// # Errors
    /// [`Error::NodeLost`] if the node refuses the offer or does not answer.
    pub fn open(
        mut connection: Connection,
        offer: &Offer,
        name: String,
        address: String,
    ) -> Result<Self> {
        let mut reply = exchange(&mut connection, &Handshake::Offer(offer.clone()))?;
        loop {
            if let Handshake::Ready(cpus, available_memory) = reply {
                return Ok(Self {
                    connection,
                    name,
                    address,
                    cpus,
                    available_memory,
                });
            }

            // Until the node is ready, it only sends `GetClocks`.
            reply = exchange(&mut connection, &Handshake::Clocks(offer.program_clocks()))?;
        }
    }

    /// Returns what this host and the nodes of `links` have together.
    #[must_use]
    pub fn resources(links: &[Self]) -> Resources {
        let home = Cpus::current();
        // The nodes on one machine share its memory.
        let machines = links
            .iter()
            .map(|it| (&it.cpus.boot_id, it.available_memory));
        let mut memory_by_machine = BTreeMap::from_iter(machines);
        memory_by_machine.remove(&home.boot_id);
        Resources {
            cpus: Cpus::total(links.iter().map(|it| &it.cpus).chain([&home])),
            remote_memory: memory_by_machine.values().sum(),
        }
    }
}

pub(super) fn lost(error: NetError) -> Error {
    Error::NodeLost(error.to_string())
}

/// Sends `message`, and blocks until the peer's reply arrives. Fails after `HANDSHAKE_TIMEOUT`.
fn exchange(connection: &mut Connection, message: &Handshake) -> Result<Handshake> {
    connection.queue(message).map_err(lost)?;
    wait_for_message(connection)
}

/// Sends any queued messages, and blocks until the peer's next message arrives. Fails after
/// `HANDSHAKE_TIMEOUT`.
pub(super) fn wait_for_message(connection: &mut Connection) -> Result<Handshake> {
    let start = Instant::now();
    while let Some(remaining) = HANDSHAKE_TIMEOUT.checked_sub(start.elapsed()) {
        // The connection is non-blocking, so both directions may need several attempts.
        connection.flush().map_err(lost)?;
        connection.receive().map_err(lost)?;
        if let Some(reply) = connection.next().map_err(lost)? {
            return Ok(reply);
        }
        connection.wait(remaining).map_err(lost)?;
    }
    Err(Error::NodeLost("the handshake timed out".to_owned()))
}

/// Performs a node's side of the handshake with the *home*, the host of the original process.
/// Receives the home's offer, and checks that this host's CPU can run the program.
///
/// In the returned offer, `clock_shifts` is by how much the program's monotonic clocks are ahead of
/// this host's, so that its threads see the same time on every node.
pub(super) fn accept_offer(connection: &mut Connection) -> Result<Offer> {
    let Handshake::Offer(mut offer) = wait_for_message(connection)? else {
        return Err(Error::NodeLost("the handshake is invalid".to_owned()));
    };
    offer.cpu.check_host()?;
    if let Some(shifts) = measure_clock_shifts(connection)? {
        offer.clock_shifts = shifts;
    }
    Ok(offer)
}

/// Measures by how many nanoseconds the program's `CLOCK_MONOTONIC` and `CLOCK_BOOTTIME` are ahead
/// of this host's. Returns `None` if none of the home's replies contains the clocks.
///
/// The sample with the shortest round trip has the smallest error (Cristian's algorithm).
fn measure_clock_shifts(connection: &mut Connection) -> Result<Option<[i64; 2]>> {
    let mut best_shifts = None;
    let mut shortest_round_trip = i64::MAX;
    for _ in 0..CLOCK_SAMPLES {
        let before = monotonic_clocks();
        let reply = exchange(connection, &Handshake::GetClocks)?;
        let round_trip = monotonic_clocks()[0] - before[0];
        if let Handshake::Clocks(program_clocks) = reply
            && round_trip < shortest_round_trip
        {
            shortest_round_trip = round_trip;
            // The home has read its clocks about halfway through the round trip.
            let shift = |clock: usize| program_clocks[clock] - before[clock] - round_trip / 2;
            best_shifts = Some(std::array::from_fn(shift));
        }
    }
    Ok(best_shifts)
}

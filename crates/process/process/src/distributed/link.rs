//! The connection between the home and a node on another host, and that node's event loop.

use std::time::{Duration, Instant};

use plurix_net::{Connection, NetError};
use plurix_wire::frame::Message;
use rustix::event::{PollFd, PollFlags};
use serde::{Deserialize, Serialize};

use super::affinity::Cpus;
use super::node::{Node, Shadow};
use super::{Invalidation, wait};
use crate::error::{Error, Result};
use crate::image::monotonic_clocks;
use crate::tracer::Events;
use crate::{CpuFeatures, Namespaces};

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

#[derive(Debug, Serialize, Deserialize)]
enum Handshake {
    Offer(Offer),
    GetClocks,
    Clocks([i64; 2]),
    Ready(Cpus),
}

impl Message for Handshake {}

/// The home's connection to a node that is ready to run threads.
#[derive(Debug)]
pub struct Link {
    pub(super) connection: Connection,
    /// Names the node in messages.
    pub(super) name: String,
    pub(super) cpus: Cpus,
}

impl Link {
    /// Makes an offer to the node that [serves](serve) `connection`, and waits until it is ready.
    ///
    /// # Errors
    /// [`Error::NodeLost`] if the node refuses the offer or does not answer.
    pub fn open(mut connection: Connection, offer: &Offer, name: String) -> Result<Self> {
        let mut message = Handshake::Offer(offer.clone());
        loop {
            if let Handshake::Ready(cpus) = exchange(&mut connection, Some(&message))? {
                return Ok(Self {
                    connection,
                    name,
                    cpus,
                });
            }
            let own = monotonic_clocks();
            message = Handshake::Clocks([0, 1].map(|it| own[it] + offer.clock_shifts[it]));
        }
    }
}

fn lost(error: NetError) -> Error {
    Error::NodeLost(error.to_string())
}

/// Sends `message`, if there is one, and waits for the peer's next message.
fn exchange(connection: &mut Connection, message: Option<&Handshake>) -> Result<Handshake> {
    let start = Instant::now();
    message
        .map_or(Ok(()), |it| connection.queue(it))
        .map_err(lost)?;
    while let Some(remaining) = HANDSHAKE_TIMEOUT.checked_sub(start.elapsed()) {
        connection.flush().map_err(lost)?;
        connection.receive().map_err(lost)?;
        if let Some(reply) = connection.next().map_err(lost)? {
            return Ok(reply);
        }
        connection.wait(remaining).map_err(lost)?;
    }
    Err(Error::NodeLost("the handshake timed out".to_owned()))
}

/// Receives the offer, and converts its clock shifts to this host.
fn accept_offer(connection: &mut Connection) -> Result<Offer> {
    let Handshake::Offer(mut offer) = exchange(connection, None)? else {
        return Err(Error::NodeLost("the handshake is invalid".to_owned()));
    };
    offer.cpu.check_host()?;
    let mut fastest = i64::MAX;
    for _ in 0..CLOCK_SAMPLES {
        let before = monotonic_clocks();
        let reply = exchange(connection, Some(&Handshake::GetClocks))?;
        let round_trip = monotonic_clocks()[0] - before[0];
        if let Handshake::Clocks(clocks) = reply
            && round_trip < fastest
        {
            fastest = round_trip;
            offer.clock_shifts = [0, 1].map(|it| clocks[it] - before[it] - round_trip / 2);
        }
    }
    Ok(offer)
}

/// Checks that this host can be a node.
///
/// # Errors
/// [`Error::Incompatible`], with the remedy, if it cannot.
pub fn check_host(_: &Namespaces) -> Result<()> {
    Shadow::new(&mut Events::default(), [0; 2]).map(drop)
}

/// Runs threads for the home at the other end of `connection`, until either side fails.
///
/// # Errors
/// [`Error::Incompatible`] if this host cannot run the threads, and [`Error::NodeLost`] when the
/// connection ends.
pub fn serve(
    namespaces: &Namespaces,
    mut connection: Connection,
) -> Result<std::convert::Infallible> {
    let offer = accept_offer(&mut connection)?;
    let events = &mut Events::default();
    let mut node = Node::new(events, &offer)?;
    connection
        .queue(&Handshake::Ready(Cpus::current()))
        .map_err(lost)?;
    loop {
        while let Some((tid, stop)) = events.next_deferred() {
            node.on_event(tid, stop)?;
        }
        let deadline = node.advance()?;
        while let Some(message) = node.poll() {
            connection.send(&message).map_err(lost)?;
        }
        connection.flush().map_err(lost)?;
        let mut fds = [
            PollFd::new(&connection, connection.interest()),
            PollFd::new(&node, PollFlags::IN),
            namespaces.poll_children(),
        ];
        let ready = wait(&mut fds, deadline, node.may_poll())?;
        if ready[0] && connection.receive().map_err(lost)? {
            while let Some(message) = connection.next().map_err(lost)? {
                node.receive(events, message)?;
            }
        }
        if ready[1] {
            node.on_faults()?;
        }
        if ready[2] {
            namespaces.reset_children();
            while let Some((tid, stop)) = events.next(false)? {
                node.on_event(tid, stop)?;
            }
        }
    }
}

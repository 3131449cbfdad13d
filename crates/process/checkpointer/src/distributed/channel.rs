//! A connection between two nodes, which compresses the pages that it carries.

use plurix_coherence::{Contents, Dictionary};
use plurix_net::{Connection, NetError};
use plurix_wire::frame::Message;
use serde::de::DeserializeOwned;

/// A message that may supply pages to another cache.
pub(super) trait Supplying: Message + DeserializeOwned {
    /// Returns the contents of those pages.
    fn supplied_mut(&mut self) -> Option<&mut Contents>;
}

/// A connection after its handshake. All further messages must pass through the channel, so that
/// the dictionaries at both ends remain equal.
#[derive(Debug)]
pub(super) struct Channel {
    connection: Connection,
    sent: Dictionary,
    received: Dictionary,
}

impl Channel {
    pub(super) fn new(connection: Connection) -> Self {
        Self {
            connection,
            sent: Dictionary::default(),
            received: Dictionary::default(),
        }
    }

    pub(super) fn connection(&self) -> &Connection {
        &self.connection
    }

    /// Queues `message` until the next [`flush`](Self::flush).
    pub(super) fn queue(&mut self, mut message: impl Supplying) -> Result<(), NetError> {
        if let Some(contents) = message.supplied_mut() {
            self.sent.pack(contents);
        }
        self.connection.queue(&message)
    }

    /// Sends as much of the queued output as is possible without blocking.
    pub(super) fn flush(&mut self) -> Result<(), NetError> {
        self.connection.flush().map(drop)
    }

    /// Returns the next message that has already been read from the socket.
    pub(super) fn next_buffered<M: Supplying>(&mut self) -> Result<Option<M>, NetError> {
        let mut message: Option<M> = self.connection.next()?;
        if let Some(contents) = message.as_mut().and_then(M::supplied_mut) {
            self.received.unpack(contents);
        }
        Ok(message)
    }

    /// Returns the messages that have arrived. Reads until there is a whole one.
    pub(super) fn receive<M: Supplying>(&mut self) -> Result<Vec<M>, NetError> {
        let mut messages = Vec::new();
        while messages.is_empty() && self.connection.receive()? {
            while let Some(message) = self.next_buffered()? {
                messages.push(message);
            }
        }
        Ok(messages)
    }
}

//! What stations say to each other about pages that go as datagrams, so that the page server hears them as well. It is
//! between those who drive stations: their state machines see whole messages, in order.

use serde::{Deserialize, Serialize};

use super::{PageRange, Pages};
use crate::digest::Digest;
use crate::policy::UdpAddress;

/// About messages whose pages go apart from them.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum SnoopMessage {
    /// Datagrams reach the sender here. Who has not said so gets everything on the connection.
    Endpoint(UdpAddress),
    /// The next message is without the bytes of its pages: they were sent before, as datagrams. These name them, page by
    /// page.
    Digests(Vec<Digest>),
    /// What has come of such messages.
    Ack {
        /// So many more are complete.
        complete: u32,
        /// Of the one behind them, these pages were lost.
        missing: Vec<PageRange>,
    },
    /// Pages that were lost.
    Retransmit(Pages),
}

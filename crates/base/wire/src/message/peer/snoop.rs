//! Control messages for sending pages as UDP datagrams, on which the page server can snoop.
//!
//! The stations' drivers handle these messages. The protocol state machines see only complete
//! messages, in the order sent.

use serde::{Deserialize, Serialize};

use super::{PageRange, Pages};
use crate::digest::Digest;
use crate::policy::UdpAddress;

/// A control message about pages that are sent as datagrams, separately from their message.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum SnoopMessage {
    /// Announces the address at which the sender receives datagrams. A peer that has not announced
    /// one receives all pages over the connection.
    Endpoint(UdpAddress),
    /// The digest of each page of the next message. That message omits the page contents, which
    /// were sent earlier as datagrams.
    Digests(Vec<Digest>),
    /// Acknowledges messages whose pages were sent as datagrams.
    Ack {
        /// Number of additional messages whose pages have all arrived.
        complete: u32,
        /// The lost pages of the first incomplete message.
        missing: Vec<PageRange>,
    },
    /// Retransmits lost pages over the connection.
    Retransmit(Pages),
}

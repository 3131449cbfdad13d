//! The pages that a node has read from a checkpoint itself, until it becomes their owner.
//!
//! In the coherence protocol, the original process owns all pages at first. A restore leaves those
//! of the nodes untouched there, so their transfer carries no contents. The node inserts them.
//!
//! **Invariant**: the home transfers such a page only after the node has reported it as loaded, and
//! starts the threads only after it has transferred all of them.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use plurix_coherence::{Contents, MEMORY, Message};

use super::message::{Body, Envelope, ToNode};
use crate::error::{Context as _, Result};

const ACTION: &str = "restore the pages of a station";

/// The contents of each loaded page by address.
#[derive(Debug, Default)]
pub(super) struct LoadedPages(BTreeMap<u64, Bytes>);

impl LoadedPages {
    /// Adds `pages`, each with its address.
    pub(super) fn extend(&mut self, pages: Vec<(u64, Bytes)>) {
        self.0.extend(pages);
    }

    /// Inserts the contents into `message` if it transfers loaded pages. Fails if the home has
    /// violated the invariant, because the threads would then find zeros instead of their data.
    pub(super) fn complete(&mut self, message: &mut ToNode) -> Result<()> {
        if self.0.is_empty() {
            return Ok(());
        }
        match message {
            ToNode::Peer(Envelope {
                sender: MEMORY,
                body: Body::Pages(Message::Supply(supply)),
                ..
            }) => {
                let mut bytes = Vec::with_capacity(supply.pages.bytes());
                for address in supply.pages.addresses() {
                    let Some(page) = self.0.remove(&address) else {
                        return violation(format!("page {address:#x} has not been loaded"));
                    };
                    bytes.extend_from_slice(&page);
                }
                supply.contents = Contents::new(supply.pages, bytes);
            }
            ToNode::Round { .. } => {
                return violation(format!("{} pages have not been transferred", self.0.len()));
            }
            ToNode::Clear(_) => self.0.clear(),
            _ => {}
        }
        Ok(())
    }
}

fn violation(text: String) -> Result<()> {
    Err(io::Error::other(text)).context(ACTION)
}

#[cfg(test)]
mod tests {
    use plurix_coherence::{Access, Pages, Supply};

    use super::*;
    use crate::PAGE_BYTES;

    fn transfer(mask: u64) -> ToNode {
        let pages = Pages { block: 0, mask };
        ToNode::Peer(Envelope {
            round: 1,
            sender: MEMORY,
            receiver: 1,
            body: Body::Pages(Message::Supply(Supply {
                pages,
                access: Access::Read,
                ownership: Some(mask),
                is_relayed: false,
                contents: Contents::with_zeros(pages, mask, Vec::new()),
            })),
        })
    }

    #[test]
    fn a_transfer_gets_exactly_the_loaded_contents() {
        let mut loaded = LoadedPages::default();
        let page = |value| Bytes::from(vec![value; PAGE_BYTES as usize]);
        loaded.extend(vec![
            (0, page(0)),
            (PAGE_BYTES, page(7)),
            (2 * PAGE_BYTES, page(8)),
        ]);

        let mut message = transfer(0b011);
        loaded.complete(&mut message).unwrap();
        let ToNode::Peer(Envelope {
            body: Body::Pages(Message::Supply(supply)),
            ..
        }) = message
        else {
            unreachable!("the kind of message is unchanged");
        };
        assert_eq!(supply.contents.attachment(), page(7));

        let mut round = ToNode::Round {
            number: 2,
            team: Default::default(),
            placement: Vec::new(),
        };
        assert!(loaded.complete(&mut round).is_err());
        assert!(loaded.complete(&mut transfer(0b1100)).is_err());
    }
}

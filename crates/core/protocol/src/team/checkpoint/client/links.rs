//! The checkpoint client's connections, and the responses that it expects on each.

use std::collections::{BTreeMap, VecDeque};

use plurix_wire::message::PageRange;
use plurix_wire::message::peer::Pages;
use plurix_wire::message::shards::{ShardId, StoreAddress, StoreRequest};
use plurix_wire::message::team_checkpoint::TeamCheckpointRequest;

use super::{CheckpointClientSettings, CheckpointCommand};
use crate::{Span, Time};

/// Identifies one connection to a shard store. A client never reuses an id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct LinkId(pub u64);

/// Distinguishes the connections to one store. The store executes the requests of each connection
/// in order, and those of different connections concurrently.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Lane {
    /// Carries uploads, and the small loads that a page fault usually waits for.
    Main,
    /// One of several lanes for large loads.
    Bulk(usize),
}

/// The request that the next response of a store belongs to.
#[derive(Debug, Clone)]
pub(super) enum Expected {
    Read(ShardId, Vec<PageRange>),
    /// A request of the upload for the checkpoint barrier with this ordinal.
    Upload(u32, UploadRequest),
}

#[derive(Debug, Clone)]
pub(super) enum UploadRequest {
    Ping,
    /// Has the announced pages, which stay in memory until the store names those that it lacks.
    Digests(Vec<Pages>),
    Finish,
}

/// A connection to a shard store.
#[derive(Debug, Clone)]
pub(super) struct Link {
    pub(super) address: StoreAddress,
    lane: Lane,
    pub(super) expected: VecDeque<Expected>,
    /// The first tick since which the next response has been outstanding.
    waiting_since: Option<Time>,
}

/// The connections to the leader and the stores, the queue of commands for the driver, and the
/// settings that loads and uploads share.
#[derive(Debug, Clone)]
pub(super) struct Links {
    pub(super) settings: CheckpointClientSettings,
    pub(super) is_leader_connected: bool,
    pub(super) commands: VecDeque<CheckpointCommand>,
    stores: BTreeMap<LinkId, Link>,
    next_id: u64,
}

impl Links {
    pub(super) fn new(settings: CheckpointClientSettings) -> Self {
        Self {
            settings,
            is_leader_connected: false,
            commands: VecDeque::new(),
            stores: BTreeMap::new(),
            next_id: 0,
        }
    }

    pub(super) fn emit(&mut self, command: CheckpointCommand) {
        self.commands.push_back(command);
    }

    /// Queues a request if the leader is connected. Otherwise drops it, because the client resends
    /// whatever is still needed on the next connection.
    pub(super) fn send_to_leader(&mut self, request: TeamCheckpointRequest) {
        if self.is_leader_connected {
            self.emit(CheckpointCommand::Send(request));
        }
    }

    /// Returns the link for `lane` to the store at `address`, and opens one if necessary.
    pub(super) fn open(&mut self, address: &str, lane: Lane) -> LinkId {
        let mut links = self.stores.iter();
        if let Some((id, _)) = links.find(|(_, it)| it.address == address && it.lane == lane) {
            return *id;
        }
        let id = LinkId(self.next_id);
        self.next_id += 1;
        let link = Link {
            address: address.to_owned(),
            lane,
            expected: VecDeque::new(),
            waiting_since: None,
        };
        self.stores.insert(id, link);
        self.emit(CheckpointCommand::Connect(id, address.to_owned(), lane));
        id
    }

    /// Sends `request` unless the link is closed. `expected` is `None` if it has no response.
    pub(super) fn send(&mut self, id: LinkId, request: StoreRequest, expected: Option<Expected>) {
        if let Some(link) = self.stores.get_mut(&id) {
            link.expected.extend(expected);
            self.emit(CheckpointCommand::SendToStore(id, request));
        }
    }

    /// Returns the address of the store that has responded, and the request that it has answered.
    pub(super) fn on_response(&mut self, id: LinkId) -> Option<(StoreAddress, Expected)> {
        let link = self.stores.get_mut(&id)?;
        link.waiting_since = None;
        Some((link.address.clone(), link.expected.pop_front()?))
    }

    pub(super) fn close(&mut self, id: LinkId) -> Option<Link> {
        let link = self.stores.remove(&id)?;
        self.emit(CheckpointCommand::Close(id));
        Some(link)
    }

    /// Returns the links on which a response has been outstanding for longer than their `timeout`.
    pub(super) fn expired(&mut self, now: Time, timeout: impl Fn(LinkId) -> Span) -> Vec<LinkId> {
        let waiting = self.stores.iter_mut();
        let waiting = waiting.filter(|(_, link)| !link.expected.is_empty());
        let expired = waiting.filter_map(|(id, link)| {
            let since = *link.waiting_since.get_or_insert(now);
            (now.since(since) > timeout(*id)).then_some(*id)
        });
        expired.collect()
    }
}

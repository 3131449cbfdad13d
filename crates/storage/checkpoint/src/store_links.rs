//! The checkpoint thread's connections to shard stores. Connecting happens in the background,
//! because a host that has crashed must not delay the traffic with the other stores.

use std::collections::BTreeMap;
use std::sync::mpsc::{Receiver, TryRecvError, channel};

use plurix_net::{Connection, NetError};
use plurix_protocol::team::{CheckpointClient, Lane, LinkId};
use plurix_wire::message::shards::{StoreAddress, StoreRequest};

use crate::bulk_reads::BulkLink;
use crate::{CheckpointConnector, Mailbox};

/// The connections that a [`CheckpointClient`] has opened.
pub(super) struct StoreLinks {
    links: BTreeMap<LinkId, Link>,
    /// Woken when an attempt to connect has finished.
    mailbox: Mailbox,
}

enum Link {
    /// Has the requests to send once the connection is established.
    Connecting(Receiver<Link>, Vec<StoreRequest>),
    /// The main lane, which the checkpoint thread drives itself.
    Open(Box<Connection>),
    Bulk(BulkLink),
    /// The client has not been notified of this error yet.
    Failed(String),
}

impl StoreLinks {
    pub(super) fn new(mailbox: Mailbox) -> Self {
        Self {
            links: BTreeMap::new(),
            mailbox,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.links.is_empty()
    }

    pub(super) fn connections(&self) -> impl Iterator<Item = &Connection> {
        self.links.values().filter_map(|link| match link {
            Link::Open(connection) => Some(&**connection),
            Link::Connecting(..) | Link::Bulk(_) | Link::Failed(_) => None,
        })
    }

    /// Returns whether earlier pages of an upload are still waiting to be sent.
    pub(super) fn is_congested(&self) -> bool {
        self.links.values().any(|link| match link {
            Link::Connecting(_, queued) => {
                (queued.iter()).any(|request| matches!(request, StoreRequest::Begin(_)))
            }
            Link::Open(connection) => connection.is_sending(),
            Link::Bulk(_) => false,
            Link::Failed(_) => true,
        })
    }

    pub(super) fn connect(
        &mut self,
        id: LinkId,
        to: StoreAddress,
        lane: Lane,
        via: &CheckpointConnector,
    ) {
        let (sender, receiver) = channel();
        let (route, mailbox) = (via.route.clone(), self.mailbox.clone());
        let spawned = via.client().spawn(move |client| {
            let complete = |link| {
                // The receiver is dropped if the client has given up on this store.
                let _ = sender.send(link);
                mailbox.wake();
            };
            match route.connect_to_store(&to, client) {
                Ok(connection) if lane == Lane::Main => complete(Link::Open(Box::new(connection))),
                Ok(connection) => {
                    let (link, reader) = BulkLink::new(mailbox.clone());
                    complete(Link::Bulk(link));
                    reader.run(connection);
                }
                Err(error) => complete(Link::Failed(error.to_string())),
            }
        });
        let link = match spawned {
            Ok(()) => Link::Connecting(receiver, Vec::new()),
            Err(error) => Link::Failed(error.to_string()),
        };
        self.links.insert(id, link);
    }

    pub(super) fn send(&mut self, id: LinkId, request: StoreRequest) {
        if let Some(link) = self.links.get_mut(&id) {
            link.send(request);
        }
        if let Some(Link::Failed(_)) = self.links.get(&id) {
            self.mailbox.wake();
        }
    }

    pub(super) fn close(&mut self, id: LinkId) {
        self.links.remove(&id);
    }

    /// Flushes all connections, and passes their responses and failures to `client`. Returns
    /// whether anything happened.
    pub(super) fn exchange(&mut self, client: &mut CheckpointClient) -> bool {
        let mut has_progressed = false;
        for (id, link) in &mut self.links {
            match link.exchange(*id, client) {
                Ok(has_received) => has_progressed |= has_received,
                Err(error) => *link = Link::Failed(error.to_string()),
            }
            if let Link::Failed(reason) = link {
                client.on_store_closed(*id, reason);
                has_progressed = true;
            }
        }
        has_progressed
    }
}

impl Link {
    fn send(&mut self, request: StoreRequest) {
        match self {
            Self::Connecting(_, queued) => queued.push(request),
            Self::Open(connection) => {
                if let Err(error) = connection.send(&request) {
                    *self = Self::Failed(error.to_string());
                }
            }
            Self::Bulk(link) => link.send(request),
            Self::Failed(_) => {}
        }
    }

    fn exchange(&mut self, id: LinkId, client: &mut CheckpointClient) -> Result<bool, NetError> {
        if let Self::Connecting(receiver, queued) = self {
            let connected = match receiver.try_recv() {
                Ok(link) => link,
                Err(TryRecvError::Empty) => return Ok(false),
                Err(TryRecvError::Disconnected) => return Err(NetError::Closed),
            };
            let queued = std::mem::take(queued);
            *self = connected;
            queued.into_iter().for_each(|request| self.send(request));
        }
        if let Self::Bulk(link) = self {
            let response = link.next()?;
            let has_received = response.is_some();
            if let Some(response) = response {
                client.handle_store(id, response);
            }
            return Ok(has_received);
        }
        let Self::Open(connection) = self else {
            return Ok(false);
        };
        let has_received = connection.receive()?;
        while let Some(response) = connection.next()? {
            client.handle_store(id, response);
        }
        connection.flush()?;
        Ok(has_received)
    }
}

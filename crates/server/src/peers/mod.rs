//! The page server's sockets: listeners, connections that shake hands, and connections that are
//! open.
//!
//! Any of them may be slow, broken, or mean harm. So nobody is waited for, and each is bounded: in the time
//! for its handshake, in what is taken of it at a time, and in what waits for it. Who asks and does not read
//! is not heard any more until it does.

mod admission;
mod close;
mod close_reason;
mod peer;
mod watchdog;

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use plurix_net::handshake::{ClientKind, ServerRole};
use plurix_net::{
    Address, Connection, Credentials, Listener, NetError, SHM_POLLS_PER_SOCKET_POLL, Traffic,
};
use plurix_protocol::ConnectionId;
use plurix_wire::ClusterId;
use plurix_wire::frame::Message;
use plurix_wire::message::replication::ToServer;
use plurix_wire::message::{ToLeader, ToStation};
use rustc_hash::FxHashMap;
use rustix::event::Timespec;
use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
use rustix::fd::{AsFd, OwnedFd};

use super::snooper::Snooper;
use super::{ServerError, ServerOptions, Wakers, system_error};
use admission::{Admission, UNAUTHENTICATED_MAX};
use close_reason::CloseReason;
use peer::{Peer, ReceiveFn, SendState, Stage, mark_awake, prepare_sleep};

/// For longer, the kernel has another call, which containers may forbid.
const SLEEP_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// Events taken from the kernel at a time.
const EPOLL_EVENTS_MAX: usize = 64;
/// Up to so many sockets are read directly while the loop spins. Of more, epoll tells which have
/// something; it names all of them at once, which is what makes large groups of commits.
const HOT_SOCKETS_MAX: usize = 4;
/// Turns of spinning between two looks at everything else.
const POLLS_PER_EPOLL: u32 = 64;

const STOP: u64 = u64::MAX;
const SYNCED: u64 = u64::MAX - 1;
const STATUS_REQUESTED: u64 = u64::MAX - 2;
const DIALED: u64 = u64::MAX - 3;
const LISTENER: u64 = u64::MAX - 1024;

/// What one connection has to say.
#[derive(Debug)]
pub(super) struct PeerEvent {
    pub(super) connection: ConnectionId,
    pub(super) kind: PeerEventKind,
}

#[derive(Debug)]
pub(super) enum PeerEventKind {
    Message(ToLeader),
    /// Another page server speaks.
    Server(ToServer),
    /// A station that wants a snapshot.
    Reader(ToLeader),
    /// It has ended.
    Closed {
        /// Whether that proves the death of the process behind it.
        process_exited: bool,
    },
    /// It can take more now.
    Writable,
}

/// Where somebody is who was told something, and may have an answer soon.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RecipientCpu {
    Unknown,
    /// On other processors of this host.
    Other,
    /// Some of them on the loop's own processor, which they need for it.
    Same,
}

/// All sockets.
pub(super) struct Peers {
    epoll: OwnedFd,
    listeners: Vec<Listener>,
    peers: FxHashMap<ConnectionId, Peer>,
    /// Each station has one connection for its session and one for checkpoints.
    peers_max: usize,
    admission: Admission,
    /// In the order in which they came.
    unauthenticated: VecDeque<ConnectionId>,
    /// Peers that share memory with this process; the others speak over their sockets.
    shm_peers: usize,
    /// Those who have said more than was taken.
    ready: Vec<ConnectionId>,
    next_id: u64,
    /// Peers that said something over their sockets lately, the latest first.
    hot: Vec<ConnectionId>,
    polls: u32,
    /// Where those are who were told something since the loop waited last.
    pub(super) recipient_cpu: RecipientCpu,
    cluster: ClusterId,
    credentials: Credentials,
    /// What those who connect are told.
    role: ServerRole,
    /// If it hears what stations send each other.
    pub(super) snooper: Option<Snooper>,
    pub(super) stopped: bool,
    /// A sync in the background may have ended.
    pub(super) synced: bool,
    /// Another thread asks how the server stands.
    pub(super) status_requested: bool,
    /// An attempt to reach another page server has ended.
    pub(super) dialed: bool,
    /// A [`blocking`](Self::blocking) call has taken longer than a heartbeat period.
    pub(super) stalled: bool,
    /// Shared with the watchdog, which only a replicated server has.
    watchdog: Option<Arc<Mutex<watchdog::WatchdogState>>>,
}

impl Peers {
    pub(super) fn listen(
        options: &ServerOptions,
        cluster: ClusterId,
        wakers: &Wakers,
    ) -> Result<Self, ServerError> {
        let mut listeners = Vec::new();
        for address in &options.listen {
            let listener = Listener::bind(address)?;
            listeners.extend(listener.bind_local_aliases());
            listeners.push(listener);
        }
        let watch = || -> io::Result<OwnedFd> {
            let epoll = epoll::create(CreateFlags::CLOEXEC)?;
            let stop = EventData::new_u64(STOP);
            epoll::add(&epoll, &wakers.stop, stop, EventFlags::IN)?;
            // Told once each time, so that nobody needs to take back what it says.
            let edge = EventFlags::IN | EventFlags::ET;
            epoll::add(&epoll, &wakers.synced, EventData::new_u64(SYNCED), edge)?;
            epoll::add(
                &epoll,
                &wakers.status_requested,
                EventData::new_u64(STATUS_REQUESTED),
                edge,
            )?;
            epoll::add(&epoll, &wakers.dialed, EventData::new_u64(DIALED), edge)?;
            for (index, listener) in listeners.iter().enumerate() {
                let data = EventData::new_u64(LISTENER + index as u64);
                epoll::add(&epoll, listener, data, EventFlags::IN)?;
            }
            Ok(epoll)
        };
        let mut peers = Self {
            epoll: watch().map_err(system_error("cannot watch sockets"))?,
            listeners,
            peers: FxHashMap::default(),
            peers_max: 2 * options.stations_max as usize + UNAUTHENTICATED_MAX,
            admission: Admission::default(),
            unauthenticated: VecDeque::new(),
            shm_peers: 0,
            ready: Vec::new(),
            next_id: 1,
            hot: Vec::new(),
            polls: 0,
            recipient_cpu: RecipientCpu::Unknown,
            cluster,
            credentials: options.credentials.clone(),
            role: ServerRole::default(),
            snooper: Snooper::start(options, cluster)?,
            stopped: false,
            synced: false,
            status_requested: false,
            dialed: false,
            stalled: false,
            watchdog: None,
        };
        if !options.servers.is_empty() {
            let period = (options.election_timeout / 8).min(Duration::from_millis(100));
            peers
                .start_watchdog(period)
                .map_err(system_error("cannot start a thread"))?;
        }
        Ok(peers)
    }

    /// The heap that is served here, from now on.
    pub(super) fn set_cluster(&mut self, cluster: ClusterId) {
        self.cluster = cluster;
        if let Some(snooper) = &self.snooper {
            snooper.set_cluster(cluster);
        }
    }

    /// What those who connect are told from now on.
    pub(super) fn set_role(&mut self, role: ServerRole) {
        self.role = role;
    }

    /// Looks after a connection to another page server that was made here.
    pub(super) fn register(&mut self, connection: Connection) -> io::Result<ConnectionId> {
        let id = ConnectionId(self.next_id);
        self.next_id += 1;
        let interest = EventFlags::IN;
        epoll::add(&self.epoll, &connection, EventData::new_u64(id.0), interest)?;
        self.shm_peers += usize::from(connection.uses_shm());
        self.peers.insert(
            id,
            Peer {
                connection,
                kind: ClientKind::Server,
                in_transit: None,
                stage: Stage::Open,
                send_state: SendState::Ready,
                interest,
            },
        );
        Ok(id)
    }

    /// Whether a connection may have broken without a word, as between machines.
    pub(super) fn is_remote(&self, id: ConnectionId) -> bool {
        let peer = self.peers.get(&id);
        peer.is_some_and(|peer| !peer.connection.is_local())
    }

    /// Gives a connection away.
    pub(super) fn detach(&mut self, id: ConnectionId) -> Option<Connection> {
        let peer = self.peers.remove(&id)?;
        self.shm_peers -= usize::from(peer.connection.uses_shm());
        self.hot.retain(|hot| *hot != id);
        epoll::delete(&self.epoll, peer.connection.as_fd()).ok()?;
        Some(peer.connection)
    }

    /// Closes all connections to stations: they find whoever leads now.
    pub(super) fn close_stations(&mut self) {
        let stations = self.peers.iter().filter(|(_, peer)| {
            peer.kind == ClientKind::Station && matches!(peer.stage, Stage::Open)
        });
        let stations: Vec<_> = stations.map(|(id, _)| *id).collect();
        stations.into_iter().for_each(|id| self.close(id));
    }

    pub(super) fn addresses(&self) -> Vec<Address> {
        self.listeners
            .iter()
            .filter_map(|listener| listener.address().ok())
            .collect()
    }

    /// Looks at shared memory, at the sockets that were busy lately, and now and then at all. Never
    /// waits.
    pub(super) fn poll(&mut self, events: &mut Vec<PeerEvent>) -> Result<(), ServerError> {
        self.polls += 1;
        self.poll_shm(events);
        let sockets = self.peers.len() - self.shm_peers;
        let unknown = sockets > 0 && self.hot.is_empty();
        if sockets > HOT_SOCKETS_MAX
            || unknown
            || self
                .polls
                .is_multiple_of(POLLS_PER_EPOLL * self.polls_per_socket_poll())
        {
            return self.poll_epoll(Duration::ZERO, events);
        }
        // A read reorders the list, and removes a connection that has ended.
        let mut hot = [ConnectionId(0); HOT_SOCKETS_MAX];
        let count = self.hot.len();
        hot[..count].copy_from_slice(&self.hot);
        for id in &hot[..count] {
            self.read(*id, Connection::poll_input, events);
        }
        Ok(())
    }

    /// How many looks take as long as one look at a socket.
    pub(super) fn polls_per_socket_poll(&self) -> u32 {
        if self.peers.len() == self.shm_peers {
            SHM_POLLS_PER_SOCKET_POLL
        } else {
            1
        }
    }

    /// Waits until something happens on any connection, or `timeout` is over.
    pub(super) fn wait(
        &mut self,
        timeout: Duration,
        events: &mut Vec<PeerEvent>,
    ) -> Result<(), ServerError> {
        let timeout = if self.ready.is_empty() && prepare_sleep(self.peers.values()) {
            timeout
        } else {
            Duration::ZERO
        };
        let result = self.poll_epoll(timeout, events);
        mark_awake(self.peers.values());
        self.poll_shm(events);
        result
    }

    /// Does what there is to do with peers that share memory, and with those who have said more.
    fn poll_shm(&mut self, events: &mut Vec<PeerEvent>) {
        if self.shm_peers == 0 && self.ready.is_empty() {
            return;
        }
        let mut ready = std::mem::take(&mut self.ready);
        let with_input = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.connection.is_ready());
        ready.extend(with_input.map(|(id, _)| *id));
        if ready.is_empty() {
            // For the other thread of this processor's core, if there is one.
            std::hint::spin_loop();
        }
        for id in ready.drain(..) {
            self.handle_ready(id, Connection::poll_input, events);
        }
        ready.append(&mut self.ready);
        self.ready = ready;
    }

    /// Asks the kernel what has happened, for up to `timeout`.
    fn poll_epoll(
        &mut self,
        timeout: Duration,
        events: &mut Vec<PeerEvent>,
    ) -> Result<(), ServerError> {
        let mut epoll_events = [Event {
            flags: EventFlags::empty(),
            data: EventData::new_u64(0),
        }; EPOLL_EVENTS_MAX];
        let timeout = self.resume_accepting(timeout);
        let limit = Timespec::try_from(timeout.min(SLEEP_MAX)).expect("a few days");
        let count = match epoll::wait(&self.epoll, &mut epoll_events[..], Some(&limit)) {
            Ok(count) => count,
            Err(rustix::io::Errno::INTR) => 0,
            Err(error) => return Err(system_error("cannot wait for sockets")(error.into())),
        };
        for event in &epoll_events[..count] {
            match event.data.u64() {
                STOP => self.stopped = true,
                SYNCED => self.synced = true,
                STATUS_REQUESTED => self.status_requested = true,
                DIALED => self.dialed = true,
                data @ LISTENER.. => self.accept((data - LISTENER) as usize),
                data => self.handle_ready(ConnectionId(data), Connection::receive, events),
            }
        }
        Ok(())
    }

    /// Goes on with a connection to which something has happened.
    fn handle_ready(&mut self, id: ConnectionId, receive: ReceiveFn, events: &mut Vec<PeerEvent>) {
        let Some(peer) = self.peers.get(&id) else {
            return;
        };
        if matches!(peer.stage, Stage::Closing { .. }) {
            return self.advance_close(id);
        }
        if matches!(peer.send_state, SendState::Blocked { .. }) && self.flush(id) == Ok(true) {
            let kind = PeerEventKind::Writable;
            events.push(PeerEvent {
                connection: id,
                kind,
            });
        }
        self.read(id, receive, events);
    }

    /// Takes what one connection has received.
    fn read(&mut self, id: ConnectionId, receive: ReceiveFn, events: &mut Vec<PeerEvent>) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        if peer.is_throttled() {
            return;
        }
        let (before, was_unauthenticated) = (events.len(), peer.is_unauthenticated());
        let read = peer.read(receive, |kind| {
            events.push(PeerEvent {
                connection: id,
                kind,
            });
        });
        let uses_shm = peer.connection.uses_shm();
        if was_unauthenticated && !peer.is_unauthenticated() {
            self.unauthenticated.retain(|other| *other != id);
            self.shm_peers += usize::from(uses_shm);
        }
        let reason = match read {
            Ok(has_more) => {
                if has_more && !self.ready.contains(&id) {
                    self.ready.push(id);
                }
                if !uses_shm && events.len() > before && self.hot.first() != Some(&id) {
                    self.hot.retain(|hot| *hot != id);
                    self.hot.insert(0, id);
                    self.hot.truncate(HOT_SOCKETS_MAX);
                }
                return;
            }
            Err(reason) => reason,
        };
        close_reason::log(id, &reason);
        if peer.start_rejection() {
            // It hears why.
            return self.advance_close(id);
        }
        let process_exited = peer.connection.is_local();
        self.remove(id);
        let kind = PeerEventKind::Closed { process_exited };
        events.push(PeerEvent {
            connection: id,
            kind,
        });
    }

    /// Queues and sends a message; returns whether the connection can take another.
    pub(super) fn send(&mut self, id: ConnectionId, message: &ToStation) -> Result<bool, ()> {
        self.send_message(id, message)
    }

    /// [`send`](Self::send) for whatever is understood at the other end.
    pub(super) fn send_message(
        &mut self,
        id: ConnectionId,
        message: &impl Message,
    ) -> Result<bool, ()> {
        self.send_with(id, |connection| connection.send(message))
    }

    fn flush(&mut self, id: ConnectionId) -> Result<bool, ()> {
        self.send_with(id, Connection::flush)
    }

    /// Sends something, and sees to it that epoll tells when a connection that did not take everything takes
    /// more.
    fn send_with(
        &mut self,
        id: ConnectionId,
        send: impl FnOnce(&mut Connection) -> Result<bool, NetError>,
    ) -> Result<bool, ()> {
        let peer = self.peers.get_mut(&id).ok_or(())?;
        if matches!(peer.send_state, SendState::Broken) {
            return Err(());
        }
        let sent = send(&mut peer.connection);
        self.recipient_cpu = self
            .recipient_cpu
            .max(match peer.connection.peer_on_same_cpu() {
                Some(true) => RecipientCpu::Same,
                Some(false) => RecipientCpu::Other,
                None => RecipientCpu::Unknown,
            });
        peer.update_send_state(sent.as_ref().ok().copied());
        let flags = peer.desired_interest();
        // A peer that shares memory tells itself that it has taken something.
        if flags != peer.interest && !peer.connection.uses_shm() {
            peer.interest = flags;
            let data = EventData::new_u64(id.0);
            epoll::modify(&self.epoll, &peer.connection, data, flags).map_err(drop)?;
        }
        sent.map_err(drop)
    }

    /// How a connection carries its bytes, and how many it did.
    pub(super) fn traffic(&self, id: ConnectionId) -> Option<(&'static str, Traffic)> {
        let connection = &self.peers.get(&id)?.connection;
        Some((connection.kind(), connection.traffic()))
    }

    /// Connections that have received a part of a message since the previous call.
    pub(super) fn receiving(&mut self) -> Vec<ConnectionId> {
        let peers = self.peers.iter_mut();
        let ids = peers.filter_map(|(id, peer)| peer.connection.is_receiving().then_some(*id));
        ids.collect()
    }

    /// Whether the connection can take a message now.
    pub(super) fn is_ready(&self, id: ConnectionId) -> bool {
        let peer = self.peers.get(&id);
        peer.is_some_and(|peer| matches!(peer.send_state, SendState::Ready))
    }

    /// Turns away who takes too long to shake hands, to read, or to take a last message; returns those who
    /// had been let in.
    pub(super) fn expire(&mut self) -> Vec<ConnectionId> {
        let now = Instant::now();
        let expired = self
            .peers
            .iter()
            .filter_map(|(id, peer)| Some((*id, peer.check_timeout(now)?)));
        let mut expired: Vec<_> = expired.collect();
        expired.sort_unstable_by_key(|(id, _)| *id);
        for (id, reason) in &expired {
            self.reject(*id, reason);
        }
        expired.retain(|(_, reason)| matches!(reason, CloseReason::SendTimeout));
        expired.into_iter().map(|(id, _)| id).collect()
    }

    /// Ends a connection whose peer is not waited for.
    fn reject(&mut self, id: ConnectionId, reason: &CloseReason) {
        close_reason::log(id, reason);
        self.remove(id);
    }

    fn remove(&mut self, id: ConnectionId) {
        if let Some(peer) = self.peers.remove(&id) {
            if peer.is_unauthenticated() {
                self.unauthenticated.retain(|other| *other != id);
            }
            self.shm_peers -= usize::from(peer.connection.uses_shm());
            // Closing the descriptor would do it too; a failure here changes nothing.
            let _ = epoll::delete(&self.epoll, peer.connection.as_fd());
        }
        self.hot.retain(|hot| *hot != id);
    }
}

//! The page server's sockets: listeners, connections in their handshake, and open connections.
//!
//! Any peer may be slow, broken or malicious. The server therefore never blocks on a connection,
//! and limits the duration of its handshake, the number of messages read at a time, and the size of
//! its send queue. The server stops reading from a peer that sends requests without reading the
//! replies.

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
use plurix_wire::message::ToLeader;
use plurix_wire::message::replication::ToServer;
use rustc_hash::FxHashMap;
use rustix::event::Timespec;
use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
use rustix::fd::{AsFd, OwnedFd};

use super::shards::SnoopCache;
use super::snooper::Snooper;
use super::{STATIONS_MAX, ServerError, ServerOptions, Wakers, system_error};
use admission::{Admission, UNAUTHENTICATED_MAX};
use close_reason::CloseReason;
use peer::{Peer, ReceiveFn, SendState, Stage, mark_awake, prepare_sleep};

/// Maximum timeout of one `epoll` wait. Longer timeouts need another system call, which containers
/// may block.
const SLEEP_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// Maximum number of events per `epoll` wait.
const EPOLL_EVENTS_MAX: usize = 64;
/// Maximum number of sockets that the spinning event loop reads one by one. With more sockets it
/// uses `epoll`, which reports all readable ones together and so makes group commits larger.
const HOT_SOCKETS_MAX: usize = 4;
/// Number of direct polls between two `epoll` calls while the loop spins.
const POLLS_PER_EPOLL: u32 = 64;

const STOP: u64 = u64::MAX;
const SYNCED: u64 = u64::MAX - 1;
const STATUS_REQUESTED: u64 = u64::MAX - 2;
const DIALED: u64 = u64::MAX - 3;
const LISTENER: u64 = u64::MAX - 1024;

/// An event on one connection.
pub(super) type PeerEvent = (ConnectionId, PeerEventKind);

#[derive(Debug)]
pub(super) enum PeerEventKind {
    Message(ToLeader),
    /// A message from another page server.
    Server(ToServer),
    /// The peer is a client of the shard store, which must take over the connection.
    ShardClient,
    /// The connection has closed.
    Closed {
        /// Whether the close proves that the peer's process has exited.
        process_exited: bool,
    },
    /// The connection can accept more data.
    Writable,
}

/// The CPUs on which the recipients of recent messages run, which determines whether the event loop
/// should spin or yield while it awaits their replies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RecipientCpu {
    Unknown,
    /// A recipient runs on another CPU of this host, and none shares the event loop's CPU.
    Other,
    /// At least one recipient shares the event loop's CPU, and cannot reply until the loop yields.
    Same,
}

/// All listeners and connections of a page server.
pub(super) struct Peers {
    epoll: OwnedFd,
    listeners: Vec<Listener>,
    peers: FxHashMap<ConnectionId, Peer>,
    /// Maximum number of connections. Each station needs one for its session and one for
    /// checkpoints.
    peers_max: usize,
    admission: Admission,
    /// Connections that have not completed their handshake, oldest first.
    unauthenticated: VecDeque<ConnectionId>,
    /// Number of peers that use the shared-memory transport instead of their socket.
    shm_peers: usize,
    /// Connections with buffered messages that have not been processed yet.
    ready: Vec<ConnectionId>,
    next_id: u64,
    /// Sockets on which messages arrived recently, most recent first.
    hot: Vec<ConnectionId>,
    polls: u32,
    /// Where the recipients of the messages sent since the last wait are running.
    pub(super) recipient_cpu: RecipientCpu,
    cluster: ClusterId,
    credentials: Credentials,
    /// The role that future handshakes advertise.
    pub(super) role: ServerRole,
    /// Present if snooping is enabled.
    snooper: Option<Snooper>,
    pub(super) stopped: bool,
    /// Set when a background sync may have finished.
    pub(super) synced: bool,
    /// Set when another thread has requested the status.
    pub(super) status_requested: bool,
    /// Set when an attempt to connect to another page server has finished.
    pub(super) dialed: bool,
    /// Set when a [`blocking`](Self::blocking) call has taken longer than a heartbeat period.
    pub(super) stalled: bool,
    /// State shared with the watchdog thread. Present only on a replicated server.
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
            // Edge-triggered, so that the eventfd counters never need to be reset.
            let edge = EventFlags::IN | EventFlags::ET;
            for (waker, token) in [
                (&wakers.synced, SYNCED),
                (&wakers.status_requested, STATUS_REQUESTED),
                (&wakers.dialed, DIALED),
            ] {
                epoll::add(&epoll, waker, EventData::new_u64(token), edge)?;
            }
            for (index, listener) in listeners.iter().enumerate() {
                let data = EventData::new_u64(LISTENER + index as u64);
                epoll::add(&epoll, listener, data, EventFlags::IN)?;
            }
            Ok(epoll)
        };
        let mut peers = Self {
            epoll: watch().map_err(system_error("cannot set up epoll"))?,
            listeners,
            peers: FxHashMap::default(),
            peers_max: 2 * STATIONS_MAX as usize + UNAUTHENTICATED_MAX,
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
            let started = peers.start_watchdog(period);
            started.map_err(system_error("cannot start a thread"))?;
        }
        Ok(peers)
    }

    /// Returns the cache of snooped pages, which stays empty if snooping is disabled.
    pub(super) fn snoop_cache(&self) -> Arc<Mutex<SnoopCache>> {
        let snooper = self.snooper.as_ref();
        snooper.map_or_else(Arc::default, |snooper| Arc::clone(&snooper.cache))
    }

    /// Sets the id of the cluster that this server belongs to.
    pub(super) fn set_cluster(&mut self, cluster: ClusterId) {
        self.cluster = cluster;
        if let Some(snooper) = &self.snooper {
            snooper.set_cluster(cluster);
        }
    }

    /// Registers an outgoing connection to another page server.
    pub(super) fn register(&mut self, connection: Connection) -> io::Result<ConnectionId> {
        self.insert(connection, ClientKind::Server, Stage::Open)
    }

    /// Assigns the next id to `connection` and adds it to `epoll`.
    fn insert(
        &mut self,
        connection: Connection,
        kind: ClientKind,
        stage: Stage,
    ) -> io::Result<ConnectionId> {
        let id = ConnectionId(self.next_id);
        self.next_id += 1;
        let interest = EventFlags::IN;
        epoll::add(&self.epoll, &connection, EventData::new_u64(id.0), interest)?;
        self.shm_peers += usize::from(connection.uses_shm());
        let peer = Peer {
            connection,
            kind,
            in_transit: None,
            stage,
            send_state: SendState::Ready,
            interest,
        };
        self.peers.insert(id, peer);
        Ok(id)
    }

    /// Returns whether the connection leads to another host, and can therefore break silently.
    pub(super) fn is_remote(&self, id: ConnectionId) -> bool {
        let peer = self.peers.get(&id);
        peer.is_some_and(|peer| !peer.connection.is_local())
    }

    /// Unregisters a connection and returns it. Dropping the result closes the connection abruptly.
    pub(super) fn remove(&mut self, id: ConnectionId) -> Option<Connection> {
        self.hot.retain(|hot| *hot != id);
        let peer = self.peers.remove(&id)?;
        if peer.is_unauthenticated() {
            self.unauthenticated.retain(|other| *other != id);
        }
        self.shm_peers -= usize::from(peer.connection.uses_shm());
        epoll::delete(&self.epoll, peer.connection.as_fd()).ok()?;
        Some(peer.connection)
    }

    /// Closes all connections to stations, which then look for the current leader.
    pub(super) fn close_stations(&mut self) {
        let stations = self.peers.iter().filter(|(_, peer)| {
            peer.kind == ClientKind::Station && matches!(peer.stage, Stage::Open)
        });
        let stations: Vec<_> = stations.map(|(id, _)| *id).collect();
        stations.into_iter().for_each(|id| self.close(id));
    }

    pub(super) fn addresses(&self) -> Vec<Address> {
        self.listeners.iter().flat_map(Listener::address).collect()
    }

    /// Polls the shared-memory connections and the recently active sockets, and occasionally all
    /// sockets. Never blocks.
    pub(super) fn poll(&mut self, events: &mut Vec<PeerEvent>) -> Result<(), ServerError> {
        self.polls += 1;
        self.poll_shm(events);
        let sockets = self.peers.len() - self.shm_peers;
        let unknown = sockets > 0 && self.hot.is_empty();
        let period = POLLS_PER_EPOLL * self.polls_per_socket_poll();
        if sockets > HOT_SOCKETS_MAX || unknown || self.polls.is_multiple_of(period) {
            return self.poll_epoll(Duration::ZERO, events);
        }
        // Iterate over a copy, because a read reorders the list and removes closed connections.
        let mut hot = [ConnectionId(0); HOT_SOCKETS_MAX];
        let count = self.hot.len();
        hot[..count].copy_from_slice(&self.hot);
        for id in &hot[..count] {
            self.read(*id, Connection::poll_input, events);
        }
        Ok(())
    }

    /// Returns how many calls to [`poll`](Self::poll) take as long as polling one socket.
    pub(super) fn polls_per_socket_poll(&self) -> u32 {
        if self.peers.len() == self.shm_peers {
            SHM_POLLS_PER_SOCKET_POLL
        } else {
            1
        }
    }

    /// Blocks until there is an event on any connection, or until `timeout` has elapsed.
    pub(super) fn wait(
        &mut self,
        timeout: Duration,
        events: &mut Vec<PeerEvent>,
    ) -> Result<(), ServerError> {
        let may_sleep = self.ready.is_empty() && prepare_sleep(self.peers.values());
        let timeout = if may_sleep { timeout } else { Duration::ZERO };
        let result = self.poll_epoll(timeout, events);
        mark_awake(self.peers.values());
        self.poll_shm(events);
        result
    }

    /// Services the shared-memory connections and the connections with buffered messages.
    fn poll_shm(&mut self, events: &mut Vec<PeerEvent>) {
        if self.shm_peers == 0 && self.ready.is_empty() {
            return;
        }
        let mut ready = std::mem::take(&mut self.ready);
        let peers = self.peers.iter();
        ready.extend(peers.filter_map(|(id, peer)| peer.connection.is_ready().then_some(*id)));
        if ready.is_empty() {
            // Leave execution resources to the sibling hardware thread, if there is one.
            std::hint::spin_loop();
        }
        for id in ready.drain(..) {
            self.handle_ready(id, Connection::poll_input, events);
        }
        ready.append(&mut self.ready);
        self.ready = ready;
    }

    /// Waits in `epoll` for at most `timeout`, and handles the events that it reports.
    pub(super) fn poll_epoll(
        &mut self,
        timeout: Duration,
        events: &mut Vec<PeerEvent>,
    ) -> Result<(), ServerError> {
        let mut epoll_events = [Event {
            flags: EventFlags::empty(),
            data: EventData::new_u64(0),
        }; EPOLL_EVENTS_MAX];
        let timeout = self.resume_accepting(timeout);
        let limit = Timespec::try_from(timeout.min(SLEEP_MAX)).expect("the timeout is bounded");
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

    /// Services a connection that has become readable or writable.
    fn handle_ready(&mut self, id: ConnectionId, receive: ReceiveFn, events: &mut Vec<PeerEvent>) {
        let Some(peer) = self.peers.get(&id) else {
            return;
        };
        if matches!(peer.stage, Stage::Closing { .. }) {
            return self.advance_close(id);
        }
        if matches!(peer.send_state, SendState::Blocked { .. }) && self.flush(id) == Ok(true) {
            events.push((id, PeerEventKind::Writable));
        }
        self.read(id, receive, events);
    }

    /// Reads the pending messages of one connection into `events`.
    fn read(&mut self, id: ConnectionId, receive: ReceiveFn, events: &mut Vec<PeerEvent>) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        if peer.is_throttled() {
            return;
        }
        let (before, was_unauthenticated) = (events.len(), peer.is_unauthenticated());
        let read = peer.read(receive, |kind| events.push((id, kind)));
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
            // Close gracefully, so that the peer receives the reason.
            return self.advance_close(id);
        }
        let process_exited = peer.connection.is_local();
        self.remove(id);
        events.push((id, PeerEventKind::Closed { process_exited }));
    }

    /// Queues and sends a message. Errors are ignored, because the next read detects a broken
    /// connection.
    pub(super) fn send(&mut self, id: ConnectionId, message: &impl Message) {
        let _ = self.send_with(id, |connection| connection.send(message));
    }

    fn flush(&mut self, id: ConnectionId) -> Result<bool, ()> {
        self.send_with(id, Connection::flush)
    }

    /// Calls `send` on a connection. If data remains queued, asks `epoll` to report when the socket
    /// becomes writable.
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
        let cpu = match peer.connection.peer_on_same_cpu() {
            Some(true) => RecipientCpu::Same,
            Some(false) => RecipientCpu::Other,
            None => RecipientCpu::Unknown,
        };
        self.recipient_cpu = self.recipient_cpu.max(cpu);
        peer.update_send_state(sent.as_ref().ok().copied());
        let flags = peer.desired_interest();
        // A shared-memory connection needs no write interest, because its peer sends a wake-up
        // after consuming data.
        if flags != peer.interest && !peer.connection.uses_shm() {
            peer.interest = flags;
            let data = EventData::new_u64(id.0);
            epoll::modify(&self.epoll, &peer.connection, data, flags).map_err(drop)?;
        }
        sent.map_err(drop)
    }

    /// Returns the name of a connection's transport, and its byte counters.
    pub(super) fn traffic(&self, id: ConnectionId) -> Option<(&'static str, Traffic)> {
        let connection = &self.peers.get(&id)?.connection;
        Some((connection.kind(), connection.traffic()))
    }

    /// Returns the connections that have received part of a message since the previous call.
    pub(super) fn receiving(&mut self) -> Vec<ConnectionId> {
        let peers = self.peers.iter_mut();
        let ids = peers.filter_map(|(id, peer)| peer.connection.is_receiving().then_some(*id));
        ids.collect()
    }

    /// Returns whether the connection can accept a message now.
    pub(super) fn is_ready(&self, id: ConnectionId) -> bool {
        let peer = self.peers.get(&id);
        peer.is_some_and(|peer| matches!(peer.send_state, SendState::Ready))
    }

    /// Drops connections that have timed out in their handshake, in reading replies, or in closing.
    /// Returns those that were open.
    pub(super) fn expire(&mut self) -> Vec<ConnectionId> {
        let now = Instant::now();
        let peers = self.peers.iter();
        let expired = peers.filter_map(|(id, peer)| Some((*id, peer.check_timeout(now)?)));
        let mut expired: Vec<_> = expired.collect();
        expired.sort_unstable_by_key(|(id, _)| *id);
        for (id, reason) in &expired {
            close_reason::log(*id, reason);
            self.remove(*id);
        }
        expired.retain(|(_, reason)| matches!(reason, CloseReason::SendTimeout));
        expired.into_iter().map(|(id, _)| id).collect()
    }
}

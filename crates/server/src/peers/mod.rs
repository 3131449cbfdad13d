//! The page server's sockets: listeners, connections that shake hands, and connections that are
//! open.
//!
//! Any of them may be slow, broken, or mean harm. So nobody is waited for, and each is bounded: in the time
//! for its handshake, in what is taken of it at a time, and in what waits for it. Who asks and does not read
//! is not heard any more until it does.

mod admission;
mod farewell;
mod peer;
mod refusal;
mod stall;

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use plurix_net::handshake::{Caller, Standing};
use plurix_net::{Address, Connection, Credentials, GLANCES, Listener, NetError, Traffic};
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
use super::{ServerError, ServerOptions, Wakes, system};
use admission::{Admission, UNAUTHENTICATED_MAX};
use peer::{Outflow, Peer, Receive, Stage, doze, rouse};
use refusal::Refusal;

/// For longer, the kernel has another call, which containers may forbid.
const SLEEP_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// Events taken from the kernel at a time.
const EVENTS: usize = 64;
/// Up to so many sockets are read directly while the loop spins. Of more, epoll tells which have
/// something; it names all of them at once, which is what makes large groups of commits.
const HOT: usize = 4;
/// Turns of spinning between two looks at everything else.
const TURNS_PER_EPOLL: u32 = 64;

const STOP: u64 = u64::MAX;
const SYNCED: u64 = u64::MAX - 1;
const ASKED: u64 = u64::MAX - 2;
const DIALED: u64 = u64::MAX - 3;
const LISTENER: u64 = u64::MAX - 1024;

/// What one connection has to say.
#[derive(Debug)]
pub(super) struct Heard {
    pub(super) connection: ConnectionId,
    pub(super) what: What,
}

#[derive(Debug)]
pub(super) enum What {
    Message(ToLeader),
    /// Another page server speaks.
    Server(ToServer),
    /// A station that wants a snapshot.
    Reader(ToLeader),
    /// It has ended.
    Closed {
        /// Whether that proves the death of the process behind it.
        died: bool,
    },
    /// It can take more now.
    Writable,
}

/// Where somebody is who was told something, and may have an answer soon.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Told {
    Nobody,
    /// On other processors of this host.
    Elsewhere,
    /// Some of them on the loop's own processor, which they need for it.
    Here,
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
    strangers: VecDeque<ConnectionId>,
    /// Peers that share memory with this process; the others speak over their sockets.
    sharing: usize,
    /// Those who have said more than was taken.
    ready: Vec<ConnectionId>,
    next: u64,
    /// Peers that said something over their sockets lately, the latest first.
    hot: Vec<ConnectionId>,
    turns: u32,
    /// Where those are who were told something since the loop waited last.
    pub(super) told: Told,
    cluster: ClusterId,
    credentials: Credentials,
    /// What those who connect are told.
    standing: Standing,
    /// If it hears what stations send each other.
    pub(super) snooper: Option<Snooper>,
    pub(super) stopped: bool,
    /// A sync in the background may have ended.
    pub(super) synced: bool,
    /// Another thread asks how the server stands.
    pub(super) asked: bool,
    /// An attempt to reach another page server has ended.
    pub(super) dialed: bool,
    /// A [`blocking`](Self::blocking) call has taken longer than a heartbeat period.
    pub(super) stalled: bool,
    /// Shared with the watchdog, which only a replicated server has.
    loan: Option<Arc<Mutex<stall::Loan>>>,
}

impl Peers {
    pub(super) fn listen(
        options: &ServerOptions,
        cluster: ClusterId,
        wakes: &Wakes,
    ) -> Result<Self, ServerError> {
        let mut listeners = Vec::new();
        for address in &options.listen {
            let listener = Listener::bind(address)?;
            listeners.extend(listener.beside());
            listeners.push(listener);
        }
        let watch = || -> io::Result<OwnedFd> {
            let epoll = epoll::create(CreateFlags::CLOEXEC)?;
            let stop = EventData::new_u64(STOP);
            epoll::add(&epoll, &wakes.stop, stop, EventFlags::IN)?;
            // Told once each time, so that nobody needs to take back what it says.
            let edge = EventFlags::IN | EventFlags::ET;
            epoll::add(&epoll, &wakes.synced, EventData::new_u64(SYNCED), edge)?;
            epoll::add(&epoll, &wakes.asked, EventData::new_u64(ASKED), edge)?;
            epoll::add(&epoll, &wakes.dialed, EventData::new_u64(DIALED), edge)?;
            for (index, listener) in listeners.iter().enumerate() {
                let data = EventData::new_u64(LISTENER + index as u64);
                epoll::add(&epoll, listener, data, EventFlags::IN)?;
            }
            Ok(epoll)
        };
        let mut peers = Self {
            epoll: watch().map_err(system("cannot watch sockets"))?,
            listeners,
            peers: FxHashMap::default(),
            peers_max: 2 * options.stations_max as usize + UNAUTHENTICATED_MAX,
            admission: Admission::default(),
            strangers: VecDeque::new(),
            sharing: 0,
            ready: Vec::new(),
            next: 1,
            hot: Vec::new(),
            turns: 0,
            told: Told::Nobody,
            cluster,
            credentials: options.credentials.clone(),
            standing: Standing::default(),
            snooper: Snooper::begin(options, cluster)?,
            stopped: false,
            synced: false,
            asked: false,
            dialed: false,
            stalled: false,
            loan: None,
        };
        if !options.servers.is_empty() {
            let period = (options.election_timeout / 8).min(Duration::from_millis(100));
            peers
                .report_stalls(period)
                .map_err(system("cannot start a thread"))?;
        }
        Ok(peers)
    }

    /// The heap that is served here, from now on.
    pub(super) fn serve(&mut self, cluster: ClusterId) {
        self.cluster = cluster;
        if let Some(snooper) = &self.snooper {
            snooper.serve(cluster);
        }
    }

    /// What those who connect are told from now on.
    pub(super) fn stand(&mut self, standing: Standing) {
        self.standing = standing;
    }

    /// Looks after a connection to another page server that was made here.
    pub(super) fn adopt(&mut self, connection: Connection) -> io::Result<ConnectionId> {
        let id = ConnectionId(self.next);
        self.next += 1;
        let watched = EventFlags::IN;
        epoll::add(&self.epoll, &connection, EventData::new_u64(id.0), watched)?;
        self.sharing += usize::from(connection.shares_memory());
        self.peers.insert(
            id,
            Peer {
                connection,
                caller: Caller::Server,
                in_transit: None,
                stage: Stage::Open,
                outflow: Outflow::Flows,
                watched,
            },
        );
        Ok(id)
    }

    /// Whether a connection may have broken without a word, as between machines.
    pub(super) fn may_be_broken(&self, id: ConnectionId) -> bool {
        let peer = self.peers.get(&id);
        peer.is_some_and(|peer| !peer.connection.end_proves_death())
    }

    /// Gives a connection away.
    pub(super) fn release(&mut self, id: ConnectionId) -> Option<Connection> {
        let peer = self.peers.remove(&id)?;
        self.sharing -= usize::from(peer.connection.shares_memory());
        self.hot.retain(|hot| *hot != id);
        epoll::delete(&self.epoll, peer.connection.as_fd()).ok()?;
        Some(peer.connection)
    }

    /// Closes all connections to stations: they find whoever leads now.
    pub(super) fn close_stations(&mut self) {
        let stations = self.peers.iter().filter(|(_, peer)| {
            peer.caller == Caller::Station && matches!(peer.stage, Stage::Open)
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
    pub(super) fn look(&mut self, heard: &mut Vec<Heard>) -> Result<(), ServerError> {
        self.turns += 1;
        self.look_at_memory(heard);
        let sockets = self.peers.len() - self.sharing;
        let unknown = sockets > 0 && self.hot.is_empty();
        if sockets > HOT || unknown || self.turns.is_multiple_of(TURNS_PER_EPOLL * self.glances()) {
            return self.ask(Duration::ZERO, heard);
        }
        // A read reorders the list, and removes a connection that has ended.
        let mut hot = [ConnectionId(0); HOT];
        let count = self.hot.len();
        hot[..count].copy_from_slice(&self.hot);
        for id in &hot[..count] {
            self.read(*id, Connection::look, heard);
        }
        Ok(())
    }

    /// How many looks take as long as one look at a socket.
    pub(super) fn glances(&self) -> u32 {
        if self.peers.len() == self.sharing {
            GLANCES
        } else {
            1
        }
    }

    /// Waits until something happens on any connection, or `timeout` is over.
    pub(super) fn wait(
        &mut self,
        timeout: Duration,
        heard: &mut Vec<Heard>,
    ) -> Result<(), ServerError> {
        let timeout = if self.ready.is_empty() && doze(self.peers.values()) {
            timeout
        } else {
            Duration::ZERO
        };
        let asked = self.ask(timeout, heard);
        rouse(self.peers.values());
        self.look_at_memory(heard);
        asked
    }

    /// Does what there is to do with peers that share memory, and with those who have said more.
    fn look_at_memory(&mut self, heard: &mut Vec<Heard>) {
        if self.sharing == 0 && self.ready.is_empty() {
            return;
        }
        let mut ready = std::mem::take(&mut self.ready);
        let news = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.connection.has_news());
        ready.extend(news.map(|(id, _)| *id));
        if ready.is_empty() {
            // For the other thread of this processor's core, if there is one.
            std::hint::spin_loop();
        }
        for id in ready.drain(..) {
            self.go_on(id, Connection::look, heard);
        }
        ready.append(&mut self.ready);
        self.ready = ready;
    }

    /// Asks the kernel what has happened, for up to `timeout`.
    fn ask(&mut self, timeout: Duration, heard: &mut Vec<Heard>) -> Result<(), ServerError> {
        let mut events = [Event {
            flags: EventFlags::empty(),
            data: EventData::new_u64(0),
        }; EVENTS];
        let timeout = self.resume_accepting(timeout);
        let limit = Timespec::try_from(timeout.min(SLEEP_MAX)).expect("a few days");
        let count = match epoll::wait(&self.epoll, &mut events[..], Some(&limit)) {
            Ok(count) => count,
            Err(rustix::io::Errno::INTR) => 0,
            Err(error) => return Err(system("cannot wait for sockets")(error.into())),
        };
        for event in &events[..count] {
            match event.data.u64() {
                STOP => self.stopped = true,
                SYNCED => self.synced = true,
                ASKED => self.asked = true,
                DIALED => self.dialed = true,
                data @ LISTENER.. => self.accept((data - LISTENER) as usize),
                data => self.go_on(ConnectionId(data), Connection::receive, heard),
            }
        }
        Ok(())
    }

    /// Goes on with a connection to which something has happened.
    fn go_on(&mut self, id: ConnectionId, receive: Receive, heard: &mut Vec<Heard>) {
        let Some(peer) = self.peers.get(&id) else {
            return;
        };
        if matches!(peer.stage, Stage::Closing { .. }) {
            return self.part(id);
        }
        if matches!(peer.outflow, Outflow::Waits { .. }) && self.flush(id) == Ok(true) {
            let what = What::Writable;
            heard.push(Heard {
                connection: id,
                what,
            });
        }
        self.read(id, receive, heard);
    }

    /// Takes what one connection has received.
    fn read(&mut self, id: ConnectionId, receive: Receive, heard: &mut Vec<Heard>) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        if peer.is_held_back() {
            return;
        }
        let (before, was_stranger) = (heard.len(), peer.is_stranger());
        let read = peer.read(receive, |what| {
            heard.push(Heard {
                connection: id,
                what,
            });
        });
        let shares = peer.connection.shares_memory();
        if was_stranger && !peer.is_stranger() {
            self.strangers.retain(|stranger| *stranger != id);
            self.sharing += usize::from(shares);
        }
        let why = match read {
            Ok(has_more) => {
                if has_more && !self.ready.contains(&id) {
                    self.ready.push(id);
                }
                if !shares && heard.len() > before && self.hot.first() != Some(&id) {
                    self.hot.retain(|hot| *hot != id);
                    self.hot.insert(0, id);
                    self.hot.truncate(HOT);
                }
                return;
            }
            Err(why) => why,
        };
        refusal::tell(id, &why);
        if peer.refuse() {
            // It hears why.
            return self.part(id);
        }
        let died = peer.connection.end_proves_death();
        self.remove(id);
        let what = What::Closed { died };
        heard.push(Heard {
            connection: id,
            what,
        });
    }

    /// Queues and sends a message; returns whether the connection can take another.
    pub(super) fn send(&mut self, id: ConnectionId, message: &ToStation) -> Result<bool, ()> {
        self.say(id, message)
    }

    /// [`send`](Self::send) for whatever is understood at the other end.
    pub(super) fn say(&mut self, id: ConnectionId, message: &impl Message) -> Result<bool, ()> {
        self.put(id, |connection| connection.send(message))
    }

    fn flush(&mut self, id: ConnectionId) -> Result<bool, ()> {
        self.put(id, Connection::flush)
    }

    /// Sends something, and sees to it that epoll tells when a connection that did not take everything takes
    /// more.
    fn put(
        &mut self,
        id: ConnectionId,
        send: impl FnOnce(&mut Connection) -> Result<bool, NetError>,
    ) -> Result<bool, ()> {
        let peer = self.peers.get_mut(&id).ok_or(())?;
        if matches!(peer.outflow, Outflow::Broken) {
            return Err(());
        }
        let sent = send(&mut peer.connection);
        self.told = self.told.max(match peer.connection.peer_is_here() {
            Some(true) => Told::Here,
            Some(false) => Told::Elsewhere,
            None => Told::Nobody,
        });
        peer.flowed(sent.as_ref().ok().copied());
        let flags = peer.interest();
        // A peer that shares memory tells itself that it has taken something.
        if flags != peer.watched && !peer.connection.shares_memory() {
            peer.watched = flags;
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
        peer.is_some_and(|peer| matches!(peer.outflow, Outflow::Flows))
    }

    /// Turns away who takes too long to shake hands, to read, or to take a last message; returns those who
    /// had been let in.
    pub(super) fn expire(&mut self) -> Vec<ConnectionId> {
        let now = Instant::now();
        let late = self
            .peers
            .iter()
            .filter_map(|(id, peer)| Some((*id, peer.lateness(now)?)));
        let mut late: Vec<_> = late.collect();
        late.sort_unstable_by_key(|(id, _)| *id);
        for (id, why) in &late {
            self.turn_away(*id, why);
        }
        late.retain(|(_, why)| matches!(why, Refusal::Unread));
        late.into_iter().map(|(id, _)| id).collect()
    }

    /// Ends a connection whose peer is not waited for.
    fn turn_away(&mut self, id: ConnectionId, why: &Refusal) {
        refusal::tell(id, why);
        self.remove(id);
    }

    fn remove(&mut self, id: ConnectionId) {
        if let Some(peer) = self.peers.remove(&id) {
            if peer.is_stranger() {
                self.strangers.retain(|stranger| *stranger != id);
            }
            self.sharing -= usize::from(peer.connection.shares_memory());
            // Closing the descriptor would do it too; a failure here changes nothing.
            let _ = epoll::delete(&self.epoll, peer.connection.as_fd());
        }
        self.hot.retain(|hot| *hot != id);
    }
}

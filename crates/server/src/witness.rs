//! A witness: a member of the page servers that has no heap and no log, and never leads. It remembers how far the log of
//! the others is that it has confirmed, and votes for nobody whose log is shorter. So two machines with a heap and a small
//! one with a witness go on when any one of the three is lost.
//!
//! ```text
//!   leader ── Append ──► witness: only the place is written down ── Appended ──► leader: two of three have it
//! ```

use std::sync::Arc;
use std::time::{Duration, Instant};

use plurix_net::Address;
use plurix_net::handshake::Standing;
use plurix_protocol::Span;
use plurix_protocol::Time;
use plurix_protocol::replication::{self, Ballot, Command, Event, Replica, Start};
use plurix_store::{Confirmed, WitnessStore, boot_id};
use plurix_wire::message::replication::{HeapPart, Place, ToServer};
use plurix_wire::record::Body;
use plurix_wire::servers::Servers;
use plurix_wire::{ClusterId, Durability, ServerId};

use super::among::{draw_id, own_address, serve};
use super::others::{Others, reach};
use super::peers::{Heard, Peers, What};
use super::{IntoSpan as _, ServerError, ServerOptions, Stop, Wakes, system};

/// The pause before the others are asked again.
const ASK_AGAIN: Duration = Duration::from_millis(200);
/// A witness that has not found its cluster after this long reports that it is waiting.
const REPORT_AFTER: Duration = Duration::from_secs(2);
/// Records that it has in memory, for when the log is cut, in bytes.
const LOG_BYTES_MAX: u64 = 1 << 20;

/// See the module's text.
pub struct Witness {
    store: WitnessStore,
    peers: Peers,
    others: Others,
    own: String,
    confirmed: Confirmed,
    replica: Replica,
    election_timeout: Span,
    /// The leader's log does not reach back to what is confirmed: it is asked where to go on.
    lacks_place: bool,
    /// Who leads, as those who connect are told, and whether they are told the newest list of servers.
    told: (Option<ServerId>, bool),
    /// What is confirmed is on disk before.
    syncs: bool,
    asked: Instant,
    stop: Arc<Stop>,
    origin: Instant,
}

impl Witness {
    /// Opens a directory, and finds the others, which `options` name together with this one. It counts once one that
    /// leads has taken it in.
    ///
    /// # Errors
    /// [`ServerError`]; what was on disk is as it was.
    pub fn open(options: &ServerOptions) -> Result<Self, ServerError> {
        let election_timeout = options.election_timeout.into_span();
        let wakes = Wakes::new().map_err(system("cannot make an eventfd"))?;
        let boot = boot_id().map_err(system("cannot read the boot id"))?;
        let made = std::fs::create_dir_all(&options.dir);
        made.map_err(system("cannot make the directory"))?;
        let own = own_address(options)?;
        let (store, found) = WitnessStore::open(&options.dir, boot)?;
        let mut peers = Peers::listen(options, ClusterId::default(), &wakes)?;
        peers.stand(Standing {
            elsewhere: Some(None),
            ..Standing::default()
        });
        let known = store.ballot()?;
        // Without what it had confirmed, it must not be believed either.
        let is_whole = found.as_ref().map_or(known.is_none(), |(_, whole)| *whole);
        let mut ballot = match known {
            Some(ballot) => ballot,
            None => Ballot {
                id: draw_id()?,
                ..Ballot::default()
            },
        };
        ballot.is_doubtful |= !is_whole;
        store
            .cast(&ballot)
            .map_err(system("cannot write the ballot"))?;
        let confirmed = match found {
            Some((confirmed, _)) => confirmed,
            None => Confirmed {
                cluster: find_cluster(options, &own, &mut peers)?,
                place: Place::default(),
                number: Default::default(),
                generation: Default::default(),
                servers: Servers::default(),
            },
        };
        peers.serve(confirmed.cluster);
        let (cluster, credentials) = (confirmed.cluster, options.credentials.clone());
        let wake = Arc::clone(&wakes.dialed);
        let mut others = Others::new(own.clone(), (ballot.id, true), cluster, credentials, wake);
        let servers: Vec<_> = options.servers.iter().map(ToString::to_string).collect();
        others.know(servers.iter().map(String::as_str));
        Ok(Self {
            replica: replica(Time(0), &own, ballot, &confirmed, election_timeout),
            election_timeout,
            lacks_place: false,
            told: (None, false),
            store,
            peers,
            others,
            own,
            confirmed,
            syncs: options.durability == Durability::Durable,
            asked: Instant::now(),
            stop: Arc::new(Stop { wake: wakes.stop }),
            origin: Instant::now(),
        })
    }

    /// Where it listens.
    #[must_use]
    pub fn addresses(&self) -> Vec<Address> {
        self.peers.addresses()
    }

    /// Ends it from another thread.
    #[must_use]
    pub fn stop_handle(&self) -> Arc<Stop> {
        Arc::clone(&self.stop)
    }

    fn now(&self) -> Time {
        Time(self.origin.elapsed().as_nanos() as u64)
    }

    /// Begins anew at what is confirmed.
    fn begin(&mut self, ballot: Ballot) -> Result<(), ServerError> {
        self.replica = replica(
            self.now(),
            &self.own,
            ballot,
            &self.confirmed,
            self.election_timeout,
        );
        self.told.1 = false;
        for event in self.others.links() {
            self.tell(event)?;
        }
        Ok(())
    }

    /// Serves until it is stopped.
    ///
    /// # Errors
    /// [`ServerError`] if it cannot remember any more what it confirms.
    pub fn run(mut self) -> Result<(), ServerError> {
        let mut heard = Vec::new();
        loop {
            let due = self.others.next_timeout();
            let due = due.saturating_duration_since(Instant::now());
            let timeout = self.replica.next_timeout().since(self.now());
            let timeout = Duration::from_nanos(timeout.0);
            self.peers.wait(due.min(timeout), &mut heard)?;
            if self.peers.stopped {
                return self.end();
            }
            for one in heard.drain(..) {
                if self.hear(one)? {
                    return self.end();
                }
            }
            if self.replica.next_timeout() <= self.now() {
                self.tell(Event::Tick)?;
            }
            for connection in self.peers.expire() {
                if let Some(event) = self.others.closed(connection, false) {
                    self.tell(event)?;
                }
            }
            if std::mem::take(&mut self.peers.dialed)
                || self.others.next_timeout() <= Instant::now()
            {
                for event in self.others.tend(&mut self.peers) {
                    self.tell(event)?;
                }
            }
            if self.lacks_place && self.asked.elapsed() >= ASK_AGAIN {
                self.asked = Instant::now();
                self.others.send_all(&mut self.peers, &ToServer::WantPlace);
            }
            self.tell_standing();
        }
    }

    /// Takes what one connection says; returns whether that is the end.
    fn hear(&mut self, heard: Heard) -> Result<bool, ServerError> {
        let Heard { connection, what } = heard;
        match what {
            What::Server(ToServer::ShutDown) => return Ok(true),
            What::Server(ToServer::WantHeap) => {
                let part = HeapPart::Elsewhere(self.leader());
                let _ = self.peers.say(connection, &ToServer::Heap(part));
            }
            What::Server(ToServer::Place {
                term,
                place,
                number,
                generation,
                servers,
            }) => {
                // One that was deposed may not know what has been confirmed since.
                if self.lacks_place
                    && term >= self.replica.term()
                    && let Some(servers) = Servers::decode(&servers)
                {
                    self.confirmed = Confirmed {
                        place,
                        number,
                        generation,
                        servers,
                        cluster: self.confirmed.cluster,
                    };
                    self.confirm(true)?;
                    self.lacks_place = false;
                    let ballot = self.store.ballot()?.unwrap_or_default();
                    self.begin(ballot)?;
                }
            }
            What::Server(message) => {
                if let Some(event) = self.others.hear(&mut self.peers, connection, message) {
                    self.tell(event)?;
                }
            }
            What::Closed { died } => {
                if let Some(event) = self.others.closed(connection, died) {
                    self.tell(event)?;
                }
            }
            What::Message(_) | What::Reader(_) => self.peers.close(connection),
            What::Writable => {}
        }
        Ok(false)
    }

    /// Where the leader is, as far as this server knows.
    fn leader(&self) -> Option<String> {
        let leader = self.replica.leader()?;
        self.others.address(leader).map(str::to_owned)
    }

    /// Tells the replica what has happened, and does what it wants.
    fn tell(&mut self, event: Event) -> Result<(), ServerError> {
        let now = self.now();
        self.replica.handle(now, event);
        while let Some(command) = self.replica.poll() {
            match command {
                Command::Save(ballot) => {
                    let cast = self.peers.blocking(|| self.store.cast(&ballot));
                    cast.map_err(system("cannot write the ballot"))?;
                }
                Command::Append(records) => {
                    for record in &records {
                        let confirmed = &mut self.confirmed;
                        confirmed.place.term = record.stamp.term;
                        confirmed.place.records += 1;
                        confirmed.number = record.stamp.number;
                        confirmed.generation = record.stamp.generation;
                        if let Body::Servers(servers) = &record.body {
                            confirmed.servers = servers.clone();
                            self.told.1 = false;
                        }
                    }
                    self.confirm(self.syncs)?;
                }
                Command::Send(server, message) => {
                    self.others.send(&mut self.peers, server, &message);
                }
                Command::Committed { records, .. } => self.replica.checkpointed(records, false),
                Command::Restart => return self.cut(),
                Command::Copy(_) => {
                    // Meanwhile it votes as before.
                    self.lacks_place = true;
                    let ballot = self.store.ballot()?.unwrap_or_default();
                    return self.begin(ballot);
                }
                Command::Lead { .. } | Command::LogServers(_) => {
                    unreachable!("a witness never leads")
                }
            }
        }
        Ok(())
    }

    /// What was confirmed last is not what the others have: it was never on a majority, or is lost.
    fn cut(&mut self) -> Result<(), ServerError> {
        let mut ballot = self.store.ballot()?.unwrap_or_default();
        let cut = ballot.cut.take();
        let known = cut.and_then(|records| self.replica.place(records));
        // Who does not know how far the log was must not be believed.
        ballot.is_doubtful |= known.is_none();
        (self.confirmed.place, self.confirmed.number) = known.unwrap_or_default();
        self.confirmed.servers = self.replica.agreed_servers().clone();
        let cast = self.store.cast(&ballot);
        cast.map_err(system("cannot write the ballot"))?;
        self.confirm(true)?;
        self.begin(ballot)
    }

    fn confirm(&mut self, syncs: bool) -> Result<(), ServerError> {
        let confirmed = self
            .peers
            .blocking(|| self.store.confirm(&self.confirmed, syncs));
        confirmed.map_err(system("cannot remember what is confirmed"))
    }

    fn tell_standing(&mut self) {
        let told = (self.replica.leader(), true);
        if std::mem::replace(&mut self.told, told) == told {
            return;
        }
        let servers = self.confirmed.servers.all.iter();
        self.peers.stand(Standing {
            servers: servers.map(|server| server.address.clone()).collect(),
            elsewhere: Some(self.leader()),
            has_no_heap: true,
        });
    }

    fn end(mut self) -> Result<(), ServerError> {
        self.confirm(true)?;
        self.peers.end();
        Ok(())
    }
}

/// One that goes on at what is confirmed.
fn replica(
    now: Time,
    own: &str,
    ballot: Ballot,
    confirmed: &Confirmed,
    election_timeout: Span,
) -> Replica {
    let start = Start {
        ballot,
        address: own.to_owned(),
        invited: Vec::new(),
        generation: confirmed.generation,
        base: confirmed.place,
        number: confirmed.number,
        servers: confirmed.servers.clone(),
        checkpoint: confirmed.place.records,
        records: Vec::new(),
        is_witness: true,
    };
    let settings = replication::Settings {
        log_bytes_max: LOG_BYTES_MAX,
        ..replication::Settings::with_election_timeout(election_timeout)
    };
    Replica::new(now, start, settings)
}

/// Asks the others until one of them has a heap; returns the cluster.
fn find_cluster(
    options: &ServerOptions,
    own: &str,
    peers: &mut Peers,
) -> Result<ClusterId, ServerError> {
    let mut report_at = Some(Instant::now() + REPORT_AFTER);
    loop {
        if report_at.take_if(|at| *at <= Instant::now()).is_some() {
            let servers = Address::Any(options.servers.clone());
            tracing::warn!(target: "plurix::progress", %servers, "waiting for a page server that has a heap");
        }
        for server in options.servers.iter().map(ToString::to_string) {
            if server == own {
                continue;
            }
            match reach(&server, &options.credentials, None) {
                Ok(connected) if connected.cluster != ClusterId::default() => {
                    return Ok(connected.cluster);
                }
                Err(error) if !error.is_passing() => return Err(ServerError::Server(error)),
                _ => {}
            }
        }
        let pause = Instant::now() + ASK_AGAIN;
        while Instant::now() < pause {
            serve(peers, ASK_AGAIN)?;
        }
    }
}

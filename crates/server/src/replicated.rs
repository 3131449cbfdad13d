//! The loop of a page server that is one of several: what other servers say, and what becomes of stations when the
//! leader is another one.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use plurix_net::Spinner;
use plurix_net::handshake::Standing;
use plurix_protocol::leader::Event;
use plurix_protocol::replication;
use plurix_protocol::{ConnectionId, Time};
use plurix_wire::ServerId;
use plurix_wire::message::ToLeader;
use plurix_wire::message::ToStation;
use plurix_wire::message::replication::{HeapPart, ToServer};
use plurix_wire::servers::Servers;
use rustix::fd::OwnedFd;

use super::among::Place;
use super::copy::Copies;
use super::monitor::Monitor;
use super::notice::{Notice, Notices};
use super::others::Others;
use super::peers::Peers;
use super::turn::Turn;
use super::{Begun, PageServer, ServerError, ServerOptions, Started, Stop, Wakes, system};

/// What one of several page servers has beside what it would have alone.
pub(super) struct Among {
    options: ServerOptions,
    place: Place,
    pub(super) others: Others,
    copies: Copies,
    synced: Arc<OwnedFd>,
    heap_bytes: u64,
    /// What those who connect are told follows from this.
    told: Option<(bool, Option<ServerId>, Servers)>,
}

impl Among {
    pub(super) fn next_timeout(&self, origin: Instant) -> Time {
        let due = self.others.next_timeout();
        Time(due.saturating_duration_since(origin).as_nanos() as u64)
    }
}

impl PageServer {
    /// Opens one of several page servers. Returns when it counts among them, and knows who leads; until then the
    /// process may end at any moment.
    pub(super) fn open_among(
        options: ServerOptions,
        wakes: Wakes,
        begins: impl FnOnce(),
    ) -> Result<Self, ServerError> {
        // Its socket may be there.
        let made = std::fs::create_dir_all(&options.dir);
        made.map_err(system("cannot make the heap's directory"))?;
        let mut peers = Peers::listen(&options, Default::default(), &wakes)?;
        let mut place = Place::find(&options, &mut peers)?;
        let origin = Instant::now();
        let mut repaired = None;
        let begun = place
            .begin(&options, &wakes.synced, Time(0))
            .or_else(|error| {
                repaired = Some(place.repair(&options, &mut peers, error)?);
                place.begin(&options, &wakes.synced, Time(0))
            })?;
        let Begun {
            core,
            recovered,
            base,
            heap_bytes,
            heap_is_smaller,
            loaded,
            replay,
        } = begun;
        let cluster = core.store().cluster();
        peers.serve(cluster);
        let replica = core.replica().expect("it is one of several");
        let mut others = Others::new(
            place.own.clone(),
            (replica.id(), false),
            cluster,
            options.credentials.clone(),
            Arc::clone(&wakes.dialed),
        );
        others.know(place.servers.iter().map(String::as_str));
        let log: PathBuf = options.dir.join("log");
        let mut server = Self {
            core,
            peers,
            started: Started {
                cluster,
                term: replica_term(None),
                generation: recovered.last.generation,
                commit: recovered.last.number,
                heap_bytes,
                heap_is_smaller,
                checkpoint: base.checkpoint,
                passed_over: base.passed_over,
                loaded,
                records: recovered.records,
                replay: replay.saturating_sub(loaded),
                torn: recovered.torn.map(|torn| torn.to_string()),
                rolled_back: false,
                restored: false,
                repaired,
            },
            spinner: Spinner::new(options.spin, origin).of_server(),
            log,
            notices: Notices::default(),
            monitor: Monitor::new(wakes.asked),
            stop: Arc::new(Stop { wake: wakes.stop }),
            origin,
            among: Some(Among {
                options,
                place,
                others,
                copies: Copies::default(),
                synced: wakes.synced,
                heap_bytes,
                told: None,
            }),
            alone: None,
        };
        let mut heard = Vec::new();
        while !server.has_place() {
            match server.step(&mut heard)? {
                Turn::On => {}
                Turn::End(_) | Turn::Leave | Turn::GoBack => return Err(ServerError::Stopped),
                Turn::Restart(copy_from) => server = server.restart(copy_from)?,
            }
        }
        server.started.term = replica_term(server.core.replica());
        server.started.commit = server.core.leader().number();
        begins();
        Ok(server)
    }

    fn has_place(&self) -> bool {
        let replica = self.core.replica();
        let is_settled = !self.core.leads() || self.core.is_open();
        is_settled && replica.is_some_and(|replica| replica.has_place())
    }

    /// Takes what another page server has said.
    pub(super) fn hear_server(
        &mut self,
        now: Time,
        connection: ConnectionId,
        message: ToServer,
    ) -> Result<Turn, ServerError> {
        let Some(among) = &mut self.among else {
            self.peers.close(connection);
            return Ok(Turn::On);
        };
        match message {
            ToServer::WantHeap if self.core.leads() => {
                let (dir, cluster) = (&among.options.dir, self.core.store().cluster());
                if let Some(connection) = self.peers.release(connection) {
                    among
                        .copies
                        .send(connection, dir, cluster, among.heap_bytes);
                }
                return Ok(Turn::On);
            }
            ToServer::WantHeap => {
                let leader = self.core.replica().and_then(|it| it.leader());
                let leader = leader.and_then(|leader| among.others.address(leader));
                let part = HeapPart::Elsewhere(leader.map(str::to_owned));
                let _ = self.peers.say(connection, &ToServer::Heap(part));
                return Ok(Turn::On);
            }
            ToServer::WantPlace => {
                let replica = self.core.replica().filter(|it| it.leads().is_some());
                let found = replica.and_then(|it| Some((it, it.place(it.committed())?)));
                if let Some((replica, (place, number))) = found {
                    let mut servers = Vec::new();
                    replica.agreed_servers().encode(&mut servers);
                    let generation = self.core.leader().generation();
                    let message = ToServer::Place {
                        term: replica.term(),
                        place,
                        number,
                        generation,
                        servers,
                    };
                    let _ = self.peers.say(connection, &message);
                }
                return Ok(Turn::On);
            }
            ToServer::ShutDown => return Ok(Turn::Leave),
            _ => {}
        }
        if let Some(event) = among.others.hear(&mut self.peers, connection, message) {
            self.peers.blocking(|| self.core.hear_server(now, event))?;
        }
        self.carry_out(now)
    }

    /// Takes what a station has said, if it has come to the right server.
    pub(super) fn hear_station(
        &mut self,
        now: Time,
        connection: ConnectionId,
        message: ToLeader,
    ) -> Result<Turn, ServerError> {
        if !self.core.is_open() {
            self.peers.close(connection);
            return Ok(Turn::On);
        }
        if let ToLeader::ChangeServers { address, joins } = &message
            && let Some(among) = &mut self.among
        {
            self.core.change_servers(address.clone(), *joins);
            if *joins {
                among.others.know([address.as_str()]);
            }
        }
        self.core.handle(now, Event::Message(connection, message));
        self.carry_out(now)
    }

    /// A connection has ended.
    pub(super) fn closed(
        &mut self,
        now: Time,
        connection: ConnectionId,
        died: bool,
    ) -> Result<Turn, ServerError> {
        let among = self.among.as_mut();
        if let Some(event) = among.and_then(|among| among.others.closed(connection, died)) {
            self.peers.blocking(|| self.core.hear_server(now, event))?;
        } else if self.core.leads() {
            self.core.handle(now, Event::Closed { connection, died });
        }
        self.carry_out(now)
    }

    /// Tells the other servers what this turn has written, and those who connect who leads.
    pub(super) fn share(&mut self, now: Time) -> Result<Turn, ServerError> {
        let Some(among) = &mut self.among else {
            return Ok(Turn::On);
        };
        if std::mem::take(&mut self.peers.dialed) || among.others.next_timeout() <= Instant::now() {
            for event in among.others.tend(&mut self.peers) {
                self.peers.blocking(|| self.core.hear_server(now, event))?;
            }
        }
        self.core.keep_log(among.copies.are_under_way());
        self.peers.blocking(|| self.core.share(now))?;
        self.tell_standing();
        self.carry_out(now)
    }

    fn tell_standing(&mut self) {
        let (Some(among), Some(replica)) = (&mut self.among, self.core.replica()) else {
            return;
        };
        let (is_open, leader) = (replica.is_open(), replica.leader());
        let is_known = among.told.as_ref().is_some_and(|(open, who, servers)| {
            (*open, *who) == (is_open, leader) && servers == replica.servers()
        });
        if is_known {
            return;
        }
        let servers = replica.servers();
        let addresses = servers.all.iter().map(|server| server.address.clone());
        // Who has lost its disk is there twice for a while.
        let addresses: BTreeSet<_> = addresses.collect();
        among.others.know(addresses.iter().map(String::as_str));
        let leader_at = leader.and_then(|leader| servers.get(leader));
        let leader_at = leader_at.map(|server| server.address.clone());
        self.peers.stand(Standing {
            servers: addresses.into_iter().collect(),
            elsewhere: (!is_open).then_some(leader_at),
            has_no_heap: false,
        });
        among.told = Some((is_open, leader, servers.clone()));
    }

    /// Begins anew from the disk, perhaps with a copy of another server's heap. Connections to the other servers stay;
    /// stations look for whoever leads now.
    pub(super) fn restart(self, copy_from: Option<ServerId>) -> Result<Self, ServerError> {
        let Self {
            core,
            mut peers,
            mut notices,
            among,
            origin,
            ..
        } = self;
        let mut among = among.expect("only one of several begins anew");
        notices.tell(Notice::BeginsAnew);
        peers.close_stations();
        drop(core);
        let address = copy_from.and_then(|server| among.others.address(server));
        if let Some(address) = address.map(str::to_owned) {
            among.place.copy_anew(&among.options, &address);
        }
        let now = Time(origin.elapsed().as_nanos() as u64);
        let begun = among.place.begin(&among.options, &among.synced, now)?;
        among.told = None;
        let mut server = Self {
            core: begun.core,
            peers,
            notices,
            started: self.started,
            spinner: self.spinner,
            log: self.log,
            monitor: self.monitor,
            stop: self.stop,
            origin,
            among: None,
            alone: None,
        };
        for event in among.others.links() {
            server.core.hear_server(now, event)?;
        }
        server.among = Some(among);
        server.carry_out(now)?;
        Ok(server)
    }

    /// Ends this server alone: the others go on.
    pub(super) fn leave(mut self) -> Result<(), ServerError> {
        self.peers.close_stations();
        self.core.leave()?;
        self.peers.end();
        Ok(())
    }

    /// Ends all page servers.
    pub(super) fn end_all(mut self, connection: ConnectionId) -> Result<(), ServerError> {
        if let Some(among) = &self.among {
            among.others.send_all(&mut self.peers, &ToServer::ShutDown);
        }
        let now = self.now();
        self.core.share(now)?;
        self.core.leave()?;
        let _ = self.peers.send(connection, &ToStation::Stopping);
        self.peers.end();
        Ok(())
    }
}

fn replica_term(replica: Option<&replication::Replica>) -> plurix_wire::Term {
    replica.map(replication::Replica::term).unwrap_or_default()
}

//! A team on weak or sequential pages: a real [`Peer`] for each worker, on memory without bytes. Behind the stations stands one
//! more machine, which takes the parts of recovery lines as fast as its link lets them in.

mod outline;

use std::cell::{Cell, RefCell, RefMut};

use plurix::team::Event;
use plurix_protocol::team::{
    self, Access, Boundary, Command, Consistency, Peer, Placement, Region, Settings,
};
use plurix_wire::message::PageRun;
use plurix_wire::message::peer::ToPeer;
use plurix_wire::message::recovery_line::{Basis, Cut};
use plurix_wire::{CommitNumber, PageNumber, Rank, SyncId};

use super::network::{Life, Machines, Wires, play, refused, until};
use super::{Cluster, Figures, Lines, SECOND, place};
use crate::Error;
use crate::script::{self, Action, MICROSECOND, Script};
use outline::Outline;

/// A page fault that is handled in its own thread (docs/measurements/teams.md).
const FAULT: u64 = 33 * MICROSECOND / 10;
/// Pages of a line that a station sends at a time.
const COLLECTED: usize = 64;

enum Message {
    Peer(ToPeer),
    /// Pages of a recovery line, perhaps a station's last ones.
    Part {
        cut: Cut,
        is_last: bool,
    },
    /// There is room for more of them.
    More(Cut),
    /// The line is complete.
    Taken,
}

struct Team {
    wires: Wires<Message>,
    peers: Vec<RefCell<Peer<Outline>>>,
    consistency: Consistency,
    lines: Option<Lines>,
    /// Stations that have not heard of the end of the last line.
    in_line: Vec<Cell<bool>>,
    /// Parts of it that are complete.
    parts: Cell<usize>,
    /// Since when workers compute without one.
    last_line: Cell<u64>,
    taken: Cell<u64>,
}

/// Plays the scripts on so many pages.
pub(super) fn run(
    scripts: Vec<Script<'_>>,
    pages: u32,
    consistency: Consistency,
    cluster: Cluster,
    told: &dyn Fn(),
) -> Result<Figures, Error> {
    let size = scripts.len();
    let region = Region {
        run: PageRun::new(PageNumber(0), pages),
        consistency,
        unit: 1,
        placement: Placement::FirstTouch,
    };
    let peer = |rank| {
        let (rank, size) = (Rank(rank as u16), size as u16);
        let mut peer = Peer::new(rank, size, Settings::default(), Outline::default());
        assert!(
            peer.add_region(region.clone()),
            "it has pages, and is the only one"
        );
        RefCell::new(peer)
    };
    let team = &Team {
        wires: Wires::new(size + 1, cluster.network),
        peers: (0..size).map(peer).collect(),
        consistency,
        lines: cluster.lines,
        in_line: vec![Cell::new(false); size],
        parts: Cell::new(0),
        last_line: Cell::new(0),
        taken: Cell::new(0),
    };
    let live = |(rank, script)| Box::pin(team.work(rank, script, told)) as Life<'_>;
    let took = play(team, scripts.into_iter().enumerate().map(live).collect())?;
    Ok(Figures {
        pages: team.peers.iter().map(|peer| peer.borrow().fetched()).sum(),
        lines: team.taken.get(),
        ..Figures::of(took, &team.wires)
    })
}

impl Team {
    /// A station, which knows how late it is.
    fn peer(&self, rank: usize) -> Result<RefMut<'_, Peer<Outline>>, Error> {
        let mut peer = self.peers[rank].borrow_mut();
        peer.tick(self.wires.time()).map_err(refused)?;
        Ok(peer)
    }

    /// A worker waits until its station says yes.
    async fn wait(
        &self,
        rank: usize,
        mut ask: impl FnMut(&mut Peer<Outline>) -> Result<bool, team::Error>,
    ) -> Result<(), Error> {
        let mut ask = || ask(&mut *self.peer(rank)?).map_err(refused);
        until(|| ask().map(|yes| yes.then_some(())).transpose()).await
    }

    async fn work(&self, rank: usize, script: Script<'_>, told: &dyn Fn()) -> Result<(), Error> {
        for action in script {
            match action {
                Action::Touch(access, work) => {
                    self.touch(rank, &access).await?;
                    self.wires.sleep(rank, work).await;
                }
                Action::Work(work) => self.wires.sleep(rank, work).await,
                Action::Other(event) => {
                    self.synchronise(rank, event).await?;
                    if rank == 0 && event == Event::EndPhase {
                        told();
                    }
                }
            }
        }
        Ok(())
    }

    async fn touch(&self, rank: usize, access: &script::Access) -> Result<(), Error> {
        let (page, bytes) = place(access);
        let wants = if access.writes {
            Access::Write
        } else {
            Access::Read
        };
        if self.peers[rank].borrow().view().access(page) < wants {
            self.wires.sleep(rank, FAULT).await;
            self.wait(rank, |peer| peer.access(page, wants)).await?;
        }
        if access.writes {
            let mut peer = self.peers[rank].borrow_mut();
            peer.view_mut().change(page, bytes.start, bytes.len());
        }
        Ok(())
    }

    async fn synchronise(&self, rank: usize, event: Event) -> Result<(), Error> {
        match event {
            Event::Lock(lock) => self.wait(rank, |peer| peer.acquire(SyncId(lock))).await,
            Event::Unlock(lock) => self.peer(rank)?.unlock(SyncId(lock)).map_err(refused),
            Event::Raise(flag, value) => {
                self.peer(rank)?.raise(SyncId(flag), value).map_err(refused)
            }
            Event::Await(flag, least) => {
                self.wait(rank, |peer| peer.is_raised(SyncId(flag), least))
                    .await
            }
            Event::Count(counter, value) => self.count(rank, counter, value).await,
            // Where workers cannot race, a counter of the team is the same to the others.
            Event::Race(at) if self.consistency == Consistency::Weak => {
                self.count(rank, at as u32, 1).await
            }
            Event::Race(at) => self.touch(rank, &script::Access::word(at, true)).await,
            Event::Meet => self.meet(rank, Boundary::Within).await,
            Event::EndPhase => self.meet(rank, self.boundary(rank)).await,
            Event::Read(..) | Event::Write(..) | Event::Work(_) => Ok(()),
        }
    }

    async fn count(&self, rank: usize, counter: u32, value: u64) -> Result<(), Error> {
        let ticket = self
            .peer(rank)?
            .add(SyncId(counter), value)
            .map_err(refused)?;
        self.wait(rank, |peer| Ok(peer.before(ticket).is_some()))
            .await
    }

    async fn meet(&self, rank: usize, boundary: Boundary) -> Result<(), Error> {
        let before = self.peer(rank)?.interval();
        self.peer(rank)?.arrive(None, boundary).map_err(refused)?;
        self.wait(rank, |peer| Ok(peer.interval() > before)).await?;
        if self.lines.is_some_and(|lines| lines.is_blocking) {
            // By that it is known whether the barrier was a cut.
            self.flush(rank)?;
            until(|| (!self.in_line[rank].get()).then_some(())).await;
        }
        Ok(())
    }

    /// What the barrier behind a phase is; the first station decides.
    fn boundary(&self, rank: usize) -> Boundary {
        let since = (self.wires.now() - self.last_line.get()) as f64 / SECOND;
        let is_due = self.lines.is_some_and(|lines| since >= lines.every);
        match rank == 0 && is_due && !self.in_line[0].get() {
            true => Boundary::Cut(Basis::Changed(CommitNumber(self.taken.get()))),
            false => Boundary::Phase,
        }
    }

    /// A station sends the next pages of a line.
    fn hand_over(&self, rank: usize, peer: &mut Peer<Outline>, cut: Cut) {
        if let Some((pages, is_last)) = peer.collect(cut, COLLECTED) {
            let bytes = pages.iter().map(|pages| pages.bytes.len() as u64).sum();
            let part = Message::Part { cut, is_last };
            self.wires.send(rank, self.peers.len(), part, bytes);
        }
    }
}

impl Machines for Team {
    type Message = Message;

    fn wires(&self) -> &Wires<Message> {
        &self.wires
    }

    fn hear(&self, from: usize, to: usize, message: Message) -> Result<(), Error> {
        match message {
            Message::Peer(message) => self
                .peer(to)?
                .handle(Rank(from as u16), message)
                .map_err(refused)?,
            Message::Part {
                cut,
                is_last: false,
            } => self.wires.send(to, from, Message::More(cut), 0),
            Message::Part { .. } => {
                self.parts.update(|parts| (parts + 1) % self.peers.len());
                if self.parts.get() == 0 {
                    self.taken.update(|taken| taken + 1);
                    // The first one last: so all have heard of this line before the next one begins.
                    let ranks = (0..self.peers.len()).rev();
                    ranks.for_each(|rank| self.wires.send(to, rank, Message::Taken, 0));
                }
            }
            Message::More(cut) => self.hand_over(to, &mut *self.peer(to)?, cut),
            Message::Taken => {
                self.in_line[to].set(false);
                if self.lines.is_some_and(|lines| lines.is_blocking) {
                    self.last_line.set(self.wires.now());
                }
            }
        }
        Ok(())
    }

    fn flush(&self, rank: usize) -> Result<(), Error> {
        if rank == self.peers.len() {
            return Ok(());
        }
        let mut peer = self.peer(rank)?;
        while let Some(command) = peer.poll() {
            match command {
                Command::Tell(to, message) => {
                    let bytes = self.wires.length(&message);
                    let bytes = bytes.ok_or_else(|| refused("a message is too long"))?;
                    self.wires
                        .send(rank, to.0.into(), Message::Peer(message), bytes);
                }
                Command::Open => {
                    peer.open_barrier().map_err(refused)?;
                    self.wires.wake(rank, self.wires.now());
                }
                Command::Cut { cut, .. } => {
                    self.in_line[rank].set(true);
                    self.last_line.set(self.wires.now());
                    self.hand_over(rank, &mut peer, cut);
                }
                Command::Load(_) => unreachable!("the team goes on from no line"),
            }
        }
        self.wires.wake_for(rank, peer.next_timeout());
        Ok(())
    }
}

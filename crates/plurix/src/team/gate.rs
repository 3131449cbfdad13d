//! Where the service of a team's station sleeps: on all its connections at once, behind a gate.
//!
//! ```text
//!   connections ──► sockets ──► gate ──► service
//!                     (once, if armed)    ▲
//!   bell, alarm ──────────────────────────┘
//! ```
//!
//! Both are epoll instances, one in the other: so one system call opens and shuts the gate, however many
//! connections there are, and the gate shuts itself when it has woken the service.

use std::os::fd::OwnedFd;
use std::time::Duration;

use plurix_net::Connection;
use plurix_wire::Rank;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::event::{EventfdFlags, Timespec, eventfd};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, timerfd_create, timerfd_settime,
};

use super::mesh::Links;
use super::monitor::Gate;

/// What an armed gate waits for, once.
const OPEN: EventFlags = EventFlags::IN.union(EventFlags::ONESHOT);

/// The gate before the connections of a station.
pub(super) struct Sockets {
    /// What is ready of the connections, by rank.
    sockets: OwnedFd,
    /// Whether any of them is, if it is armed, or the bell.
    gate: OwnedFd,
    bell: OwnedFd,
    /// Rings by itself, once, at a given time.
    alarm: OwnedFd,
}

impl Sockets {
    /// An armed gate before `links`.
    pub(super) fn new(links: &Links) -> std::io::Result<Self> {
        let sockets = epoll::create(CreateFlags::CLOEXEC)?;
        let gate = epoll::create(CreateFlags::CLOEXEC)?;
        let bell = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        epoll::add(&gate, &bell, EventData::new_u64(0), EventFlags::IN)?;
        let alarm = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?;
        let once = EventFlags::IN | EventFlags::ET;
        epoll::add(&gate, &alarm, EventData::new_u64(2), once)?;
        epoll::add(&gate, &sockets, EventData::new_u64(1), OPEN)?;
        let gate = Self {
            sockets,
            gate,
            bell,
            alarm,
        };
        gate.watch(links).map(|()| gate)
    }

    /// Is before these as well, until they are closed.
    pub(super) fn watch(&self, links: &Links) -> std::io::Result<()> {
        for (rank, link) in links.iter().enumerate() {
            if let Some(link) = link {
                let data = EventData::new_u64(rank as u64);
                epoll::add(&self.sockets, link, data, EventFlags::IN)?;
            }
        }
        Ok(())
    }

    /// Wakes the service after so long, whatever comes; never if there is no `span`.
    pub(super) fn set_alarm(&self, span: Option<Duration>) {
        let never = Timespec::default();
        let once = match span {
            // None at all would be never.
            Some(span) => span
                .max(Duration::from_nanos(1))
                .try_into()
                .unwrap_or(never),
            None => never,
        };
        let timer = Itimerspec {
            it_interval: never,
            it_value: once,
        };
        // All of this is as it should be.
        let _ = timerfd_settime(&self.alarm, TimerfdTimerFlags::empty(), &timer);
    }

    /// Waits for room in the connection to `rank` as well, or no longer.
    pub(super) fn want_room(&self, rank: Rank, link: &Connection, wants: bool) {
        let mut flags = EventFlags::IN;
        flags.set(EventFlags::OUT, wants);
        let data = EventData::new_u64(u64::from(rank.0));
        // It was added when this was made, and is there as long as the link.
        let _ = epoll::modify(&self.sockets, link, data, flags);
    }

    fn wait_for(&self, flags: EventFlags) {
        // It was added when this was made.
        let _ = epoll::modify(&self.gate, &self.sockets, EventData::new_u64(1), flags);
    }
}

impl Gate for Sockets {
    fn arm(&self) {
        self.wait_for(OPEN);
    }

    fn disarm(&self) {
        self.wait_for(EventFlags::empty());
    }

    fn sleep(&self) -> bool {
        let mut events = [const { std::mem::MaybeUninit::uninit() }; 3];
        let woken = epoll::wait(&self.gate, &mut events, None);
        matches!(woken, Ok(_) | Err(rustix::io::Errno::INTR))
    }

    fn ring(&self) {
        // Only a full counter is refused, which wakes as well.
        let _ = rustix::io::write(&self.bell, &1_u64.to_ne_bytes());
    }
}

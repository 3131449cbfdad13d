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
use super::monitor::Poller;

/// What an armed gate waits for, once.
const ARMED: EventFlags = EventFlags::IN.union(EventFlags::ONESHOT);

/// The gate before the connections of a station.
pub(super) struct EpollPoller {
    /// What is ready of the connections, by rank.
    sockets: OwnedFd,
    /// Whether any of them is, if it is armed, or the bell.
    outer: OwnedFd,
    waker: OwnedFd,
    /// Rings by itself, once, at a given time.
    timer: OwnedFd,
}

impl EpollPoller {
    /// An armed gate before `links`.
    pub(super) fn new(links: &Links) -> std::io::Result<Self> {
        let sockets = epoll::create(CreateFlags::CLOEXEC)?;
        let outer = epoll::create(CreateFlags::CLOEXEC)?;
        let waker = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        epoll::add(&outer, &waker, EventData::new_u64(0), EventFlags::IN)?;
        let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?;
        let edge_triggered = EventFlags::IN | EventFlags::ET;
        epoll::add(&outer, &timer, EventData::new_u64(2), edge_triggered)?;
        epoll::add(&outer, &sockets, EventData::new_u64(1), ARMED)?;
        let poller = Self {
            sockets,
            outer,
            waker,
            timer,
        };
        poller.register(links).map(|()| poller)
    }

    /// Is before these as well, until they are closed.
    pub(super) fn register(&self, links: &Links) -> std::io::Result<()> {
        for (rank, link) in links.iter().enumerate() {
            if let Some(link) = link {
                let data = EventData::new_u64(rank as u64);
                epoll::add(&self.sockets, link, data, EventFlags::IN)?;
            }
        }
        Ok(())
    }

    /// Wakes the service after so long, whatever comes; never if there is no `delay`.
    pub(super) fn set_timer(&self, delay: Option<Duration>) {
        let never = Timespec::default();
        let value = match delay {
            // None at all would be never.
            Some(delay) => delay
                .max(Duration::from_nanos(1))
                .try_into()
                .unwrap_or(never),
            None => never,
        };
        let spec = Itimerspec {
            it_interval: never,
            it_value: value,
        };
        // All of this is as it should be.
        let _ = timerfd_settime(&self.timer, TimerfdTimerFlags::empty(), &spec);
    }

    /// Waits for room in the connection to `rank` as well, or no longer.
    pub(super) fn set_write_interest(&self, rank: Rank, link: &Connection, enabled: bool) {
        let mut flags = EventFlags::IN;
        flags.set(EventFlags::OUT, enabled);
        let data = EventData::new_u64(u64::from(rank.0));
        // It was added when this was made, and is there as long as the link.
        let _ = epoll::modify(&self.sockets, link, data, flags);
    }

    fn set_interest(&self, flags: EventFlags) {
        // It was added when this was made.
        let _ = epoll::modify(&self.outer, &self.sockets, EventData::new_u64(1), flags);
    }
}

impl Poller for EpollPoller {
    fn arm(&self) {
        self.set_interest(ARMED);
    }

    fn disarm(&self) {
        self.set_interest(EventFlags::empty());
    }

    fn sleep(&self) -> bool {
        let mut events = [const { std::mem::MaybeUninit::uninit() }; 3];
        let woken = epoll::wait(&self.outer, &mut events, None);
        matches!(woken, Ok(_) | Err(rustix::io::Errno::INTR))
    }

    fn wake(&self) {
        // Only a full counter is refused, which wakes as well.
        let _ = rustix::io::write(&self.waker, &1_u64.to_ne_bytes());
    }
}

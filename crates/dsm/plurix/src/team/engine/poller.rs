//! The epoll-based poller on which a station's service thread sleeps.
//!
//! ```text
//!   connections ──► sockets ──► outer ──► service thread
//!                (one-shot, if armed) ▲
//!   waker, timer ─────────────────────┘
//! ```
//!
//! `sockets` and `outer` are nested epoll instances. One system call therefore arms or disarms any
//! number of connections, and the poller disarms itself when it wakes the service thread.

use std::os::fd::OwnedFd;
use std::time::Duration;

use plurix_net::Connection;
use plurix_wire::Rank;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::event::{EventfdFlags, Timespec, eventfd};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, timerfd_create, timerfd_settime,
};

use super::monitor::Poller;
use crate::team::membership::mesh::Links;

const ARMED: EventFlags = EventFlags::IN.union(EventFlags::ONESHOT);

/// Waits for events on all peer connections of a station.
pub(crate) struct EpollPoller {
    /// The inner epoll instance, which watches the connections. Event data is the rank.
    sockets: OwnedFd,
    /// The outer epoll instance, which watches `waker`, `timer` and, while armed, `sockets`.
    outer: OwnedFd,
    waker: OwnedFd,
    /// A one-shot timerfd.
    timer: OwnedFd,
}

impl EpollPoller {
    /// Creates an armed poller for `links`.
    pub(crate) fn new(links: &Links) -> std::io::Result<Self> {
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

    /// Adds `links` to the poller. They stay registered until they are closed.
    pub(crate) fn register(&self, links: &Links) -> std::io::Result<()> {
        for (rank, link) in links.iter().enumerate() {
            if let Some(link) = link {
                let data = EventData::new_u64(rank as u64);
                epoll::add(&self.sockets, link, data, EventFlags::IN)?;
            }
        }
        Ok(())
    }

    /// Wakes the service thread after `delay`, even if the poller is disarmed. `None` cancels the
    /// timer.
    pub(crate) fn set_timer(&self, delay: Option<Duration>) {
        let never = Timespec::default();
        // A delay of zero would cancel the timer, so wait for at least 1 ns.
        let value = delay.and_then(|delay| delay.max(Duration::from_nanos(1)).try_into().ok());
        let spec = Itimerspec {
            it_interval: never,
            it_value: value.unwrap_or(never),
        };
        // Cannot fail, because all arguments are valid.
        let _ = timerfd_settime(&self.timer, TimerfdTimerFlags::empty(), &spec);
    }

    /// Sets whether the poller also wakes when the connection to `rank` becomes writable.
    pub(crate) fn set_write_interest(&self, rank: Rank, link: &Connection, enabled: bool) {
        let mut flags = EventFlags::IN;
        flags.set(EventFlags::OUT, enabled);
        let data = EventData::new_u64(u64::from(rank.0));
        // Cannot fail, because a link stays registered for as long as it exists.
        let _ = epoll::modify(&self.sockets, link, data, flags);
    }

    fn set_interest(&self, flags: EventFlags) {
        // Cannot fail, because `new` registered the inner instance.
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
        // The write fails only if the counter is full, in which case a wake-up is already pending.
        let _ = rustix::io::write(&self.waker, &1_u64.to_ne_bytes());
    }
}

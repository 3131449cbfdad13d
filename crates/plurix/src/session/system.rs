//! The machine that a station really runs on: sockets, shared memory, a thread.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::LazyLock;
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use plurix_net::handshake::{Client, ConnectError};
use plurix_net::{Address, Route};
use plurix_wire::ClusterId;

use super::baton;
use super::options::{HANDSHAKE_MAX, Options};
use crate::host::{Host, Link, Service};

/// The real machine.
#[derive(Debug)]
pub(crate) struct System {
    route: Route,
    options: Options,
    /// A connection to a second page server is being made.
    beside: Option<Receiver<Box<dyn Link>>>,
}

impl System {
    pub(crate) fn new(route: Route, options: Options) -> Self {
        Self {
            route,
            options,
            beside: None,
        }
    }

    fn client(&self, cluster: Option<ClusterId>, reads_only: bool) -> Client<'_> {
        Client {
            credentials: &self.options.credentials,
            cluster,
            shares_memory: self.options.shared_memory,
            timeout: HANDSHAKE_MAX,
            reads_only,
        }
    }

    /// Makes one attempt to connect in a new thread. The channel is closed if the attempt fails.
    fn connect_in_background(
        &self,
        cluster: ClusterId,
        reads_only: bool,
    ) -> Receiver<Box<dyn Link>> {
        let route = self.route.clone();
        let (sender, receiver) = channel();
        let attempt = move |client: &Client<'_>| {
            if let Ok((connection, _)) = route.connect(client) {
                // The station may have ended in the meantime.
                let _ = sender.send(Box::new(connection) as Box<dyn Link>);
            }
        };
        // Without a thread the sender is dropped, which the caller sees as a failed attempt.
        let _ = self.client(Some(cluster), reads_only).spawn(attempt);
        receiver
    }
}

impl Host for System {
    fn now(&self) -> Instant {
        Instant::now()
    }

    fn connect(
        &mut self,
        cluster: Option<ClusterId>,
    ) -> Result<(Box<dyn Link>, ClusterId), ConnectError> {
        let client = self.client(cluster, self.options.snapshot);
        let (connection, cluster) = self.route.connect(&client)?;
        Ok((Box::new(connection), cluster))
    }

    fn process(&self) -> u64 {
        static NUMBER: LazyLock<u64> =
            LazyLock::new(|| RandomState::new().hash_one(std::process::id()).max(1));
        *NUMBER
    }

    fn connect_beside(&mut self, cluster: ClusterId) -> Option<Box<dyn Link>> {
        if !self.route.has_several() {
            return None;
        }
        let Some(beside) = &self.beside else {
            self.beside = Some(self.connect_in_background(cluster, true));
            return None;
        };
        match beside.try_recv() {
            Ok(connection) => {
                self.beside = None;
                Some(connection)
            }
            Err(TryRecvError::Empty) => None,
            Err(TryRecvError::Disconnected) => {
                self.beside = None;
                None
            }
        }
    }

    fn find_leader(&mut self, cluster: ClusterId) -> Option<Receiver<Box<dyn Link>>> {
        // A Unix socket cannot break silently, and a snapshot lasts only as long as its connection.
        let may_help = !matches!(self.route.address(), Address::Unix(_)) && !self.options.snapshot;
        may_help.then(|| self.connect_in_background(cluster, false))
    }

    fn sleep(&mut self, span: Duration) {
        std::thread::sleep(span);
    }

    fn look_after(&mut self, service: Service) -> std::io::Result<Option<JoinHandle<()>>> {
        std::thread::Builder::new()
            .name("plurix-service".to_owned())
            .spawn(move || {
                let pause = || std::thread::park_timeout(service.period());
                baton::serve(pause, || service.attend());
            })
            .map(Some)
    }
}

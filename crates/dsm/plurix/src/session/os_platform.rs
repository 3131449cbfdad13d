//! The production [`Platform`]: operating-system sockets, shared memory and threads.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::LazyLock;
use std::sync::mpsc::{Receiver, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use plurix_net::handshake::{Client, ConnectError};
use plurix_net::{Address, LeaderLocator};
use plurix_wire::ClusterId;

use super::driver_lock;
use super::options::{HANDSHAKE_TIMEOUT, Options};
use crate::platform::{Link, Platform, Service};

/// The platform of a station that runs outside the simulator.
#[derive(Debug)]
pub(crate) struct OsPlatform {
    pub(crate) route: LeaderLocator,
    pub(crate) options: Options,
}

impl OsPlatform {
    fn client(&self, cluster: Option<ClusterId>) -> Client<'_> {
        Client {
            credentials: &self.options.credentials,
            cluster,
            shm_transport: self.options.shm_transport,
            timeout: HANDSHAKE_TIMEOUT,
        }
    }
}

impl Platform for OsPlatform {
    fn now(&self) -> Instant {
        Instant::now()
    }

    fn connect(
        &mut self,
        cluster: Option<ClusterId>,
    ) -> Result<(Box<dyn Link>, ClusterId), ConnectError> {
        let (connection, cluster) = self.route.connect(&self.client(cluster))?;
        Ok((Box::new(connection), cluster))
    }

    fn process_id(&self) -> u64 {
        static PROCESS_ID: LazyLock<u64> =
            LazyLock::new(|| RandomState::new().hash_one(std::process::id()).max(1));
        *PROCESS_ID
    }

    fn find_leader(&mut self, cluster: ClusterId) -> Option<Receiver<Box<dyn Link>>> {
        // A second connection does not help with a Unix socket, which cannot break silently.
        if matches!(self.route.address(), Address::Unix(_)) {
            return None;
        }
        let route = self.route.clone();
        let (sender, receiver) = channel();
        let attempt = move |client: &Client<'_>| {
            if let Ok((connection, _)) = route.connect(client) {
                // The station may have ended in the meantime.
                let _ = sender.send(Box::new(connection) as Box<dyn Link>);
            }
        };
        // If the thread cannot be spawned, `sender` is dropped, which the caller sees as a failed
        // connection attempt.
        let _ = self.client(Some(cluster)).spawn(attempt);
        Some(receiver)
    }

    fn sleep(&mut self, duration: Duration) {
        std::thread::sleep(duration);
    }

    fn start_service(&mut self, service: Service) -> std::io::Result<Option<JoinHandle<()>>> {
        let thread = std::thread::Builder::new().name("plurix-service".to_owned());
        let serve = move || driver_lock::run_service(|| service.pause(), || service.poll());
        thread.spawn(serve).map(Some)
    }
}

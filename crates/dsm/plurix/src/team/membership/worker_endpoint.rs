//! Authenticated connections between two workers of a job that is not a team.

use std::time::Instant;

use plurix_net::{Address, Connection, Credentials};
use plurix_wire::{ClusterId, Rank};

use super::join::Endpoint;
use super::mesh::MeshBuilder;
use crate::error::Result;
use crate::station::Station;
use crate::team::TeamOptions;

/// The endpoint of a worker for connections to other workers of its job.
pub struct WorkerEndpoint {
    endpoint: Endpoint,
    cluster: ClusterId,
    credentials: Credentials,
    job: u64,
}

impl WorkerEndpoint {
    /// Opens an endpoint for the workers that pass the same `job` id. If the address of a `peer` on
    /// another host is given, the endpoint is reachable from there.
    pub fn open(station: &Station, job: u64, peer: Option<&Address>) -> Result<Self> {
        let options = TeamOptions::new("");
        let mut endpoint = Endpoint::open(station, &options)?;
        if let Some(peer) = peer.filter(|it| !it.is_local() && endpoint.address.is_local()) {
            endpoint.expose_to(station, &options, peer)?;
        }
        Ok(Self {
            endpoint,
            cluster: station.cluster(),
            credentials: station.shared.driver().options.credentials.clone(),
            job,
        })
    }

    /// Returns the address that peers connect to.
    #[must_use]
    pub fn address(&self) -> &Address {
        &self.endpoint.address
    }

    /// Connects to `peer`, or accepts a connection if it is `None`. Returns `None` as soon as
    /// `is_wanted` returns `false`, and fails at the `deadline`.
    pub fn connect(
        &self,
        peer: Option<&Address>,
        deadline: Instant,
        mut is_wanted: impl FnMut() -> bool,
    ) -> Result<Option<Connection>> {
        let mesh = MeshBuilder {
            listener: &self.endpoint.listener,
            cluster: self.cluster,
            credentials: &self.credentials,
            shm_transport: false,
            team: self.job,
            rank: Rank(peer.is_some().into()),
            addresses: &[peer.unwrap_or(self.address()), self.address()].map(Address::clone),
            deadline,
        };
        let links = mesh.connect_all(|_| Ok(is_wanted()))?;
        Ok(links.into_iter().flatten().flatten().next())
    }
}

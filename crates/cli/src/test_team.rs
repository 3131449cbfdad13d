//! The team that `plurix doctor` runs: two processes that exchange pages under weak and sequential
//! consistency. The first process also runs the page server, in the working directory.

use std::process::Command;
use std::time::Duration;

use anyhow::ensure;
use plurix::net::Address;
use plurix::team::{self, Consistency, Phase, Program, Region, RegionOptions, Setup, Worker};
use plurix::{Cluster, ClusterOptions};

use crate::Exit;

/// Number of values in each region. The chunks of the two workers share a page.
const VALUES: usize = 5000;
const PHASES: u64 = 10;

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Join this page server as the second station.
    address: Option<Address>,
}

/// Runs the first process, which starts a page server and the second process, or the second.
pub(crate) fn run(options: &Options) -> anyhow::Result<Exit> {
    if let Some(address) = &options.address {
        return run_station(address);
    }
    let mut cluster = ClusterOptions::new(0).in_dir("heap");
    // The host may be busy.
    cluster.server.failure_timeout = Duration::from_secs(20);
    let cluster = Cluster::start(cluster)?;
    let mut second = Command::new("/proc/self/exe")
        .args(["test-team", &cluster.address().to_string()])
        .spawn()?;
    let exit = run_station(cluster.address()).inspect_err(|_| drop(second.kill()))?;
    let status = second.wait()?;
    ensure!(status.success(), "the second station has failed ({status})");
    Ok(exit)
}

fn run_station(address: &Address) -> anyhow::Result<Exit> {
    let options = team::TeamOptions::new("test").stations(2);
    team::run(address, plurix::Options::default(), &options, &Exchange)?;
    Ok(Exit::Done)
}

/// In each phase, a worker checks all of one region and writes its chunk of the other.
struct Exchange;

impl Program for Exchange {
    type Data = [Region<u64>; 2];
    type Output = ();

    fn setup(&self, setup: &mut Setup<'_, '_>) -> plurix::Result<Self::Data> {
        let sequential = RegionOptions::default().consistency(Consistency::Sequential);
        let weak = setup.region(VALUES)?;
        Ok([weak, setup.region_with(VALUES, &sequential)?])
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        regions: &Self::Data,
        phase: u64,
    ) -> plurix::Result<Phase<()>> {
        let [source, target] = [phase, phase + 1].map(|it| regions[it as usize % 2]);
        if *worker.read(source, 0..VALUES)? != [phase; VALUES] {
            return Err(worker.abort("a worker has read stale data"));
        }
        if phase == PHASES {
            return Ok(Phase::Done(()));
        }
        worker.write(target, worker.chunk(VALUES))?.fill(phase + 1);
        Ok(Phase::Continue)
    }
}

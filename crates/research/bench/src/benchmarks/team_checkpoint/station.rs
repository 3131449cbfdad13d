//! The workload of the team checkpoint benchmarks, and the events that its stations print.

use std::collections::HashMap;
use std::fmt::Debug;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use plurix::net::Credentials;
use plurix::team::{CheckpointPolicy, Phase, Program, Region, Setup, TeamOptions, Worker};
use plurix::{Options, Station};
use plurix_apps::bank::SplitMix64;
use plurix_wire::PAGE_BYTES;
use serde::{Deserialize, Serialize};
use tracing::field::Field;
use tracing::{Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, SubscriberExt as _};

use crate::process::print_event;
use crate::timing::{CpuTimer, monotonic_ns};

const PAGE_WORDS: usize = PAGE_BYTES / size_of::<u64>();
/// CPU time of a phase with [`Changes::OnePercent`].
pub(super) const SPARSE_PHASE_TIME: Duration = Duration::from_millis(25);

/// The pages that each phase modifies. Phase 0 always fills all pages with random bytes.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) enum Changes {
    /// Every word of every page.
    All,
    /// Every hundredth page, starting one page later in each phase.
    OnePercent,
}

/// A line of JSON in the output of the observed station.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Event {
    Phase(PhaseTimes),
    Committed(Checkpoint),
    Abandoned,
}

/// The times at which a worker entered and left a phase, as values of [`monotonic_ns`].
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct PhaseTimes {
    pub(super) number: usize,
    pub(super) start_ns: u64,
    pub(super) end_ns: u64,
}

/// A committed team checkpoint.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Checkpoint {
    /// The phase that follows the checkpoint barrier.
    pub(super) next_phase: usize,
    pub(super) committed_ns: u64,
}

/// A station with one worker, which runs phases until it is killed.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct CheckpointStation {
    /// Address of the page server.
    pub(super) join: String,
    /// The cluster's secret. If set, the station uses unencrypted TCP to reach other hosts.
    pub(super) secret_file: Option<PathBuf>,
    pub(super) stations: u16,
    /// Size of the team's memory.
    pub(super) bytes: u64,
    pub(super) changes: Changes,
    /// The result of [`CheckpointPolicy::to_words`].
    pub(super) policy: [u64; 2],
    /// Whether the station prints [`Event`]s.
    pub(super) is_observed: bool,
}

impl CheckpointStation {
    pub(crate) fn run(self) -> Result<()> {
        if self.is_observed {
            let filter = Targets::new().with_target("plurix::team", Level::DEBUG);
            let subscriber = tracing_subscriber::registry().with(filter);
            tracing::subscriber::set_global_default(subscriber.with(CheckpointPrinter))?;
        }
        let mut options = Options::default();
        if let Some(path) = &self.secret_file {
            options.credentials = Credentials::from(Some(&plurix::net::Secret::from_file(path)?));
            options.credentials.insecure_plain = true;
        }
        let mut team = TeamOptions::new("checkpoints").stations(self.stations);
        team.checkpoints = CheckpointPolicy::from_words(self.policy);
        // The default fingerprint includes the arguments, which differ between the stations.
        team.fingerprint = Some(0);
        team.announce_resume = false;
        Station::join(&self.join.parse()?, options)?.run_team(&team, &self)?;
        Ok(())
    }

    fn pages(&self) -> usize {
        self.bytes as usize / PAGE_BYTES
    }
}

impl Program for CheckpointStation {
    type Data = Region<u64>;
    type Output = ();

    fn setup(&self, setup: &mut Setup<'_, '_>) -> plurix::Result<Region<u64>> {
        setup.region(self.pages() * PAGE_WORDS)
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        region: &Region<u64>,
        phase: u64,
    ) -> plurix::Result<Phase<()>> {
        let (start_ns, cpu_time) = (monotonic_ns(), CpuTimer::start());
        let own = worker.chunk(self.pages());
        let mut words = worker.write(*region, own.start * PAGE_WORDS..own.end * PAGE_WORDS)?;
        let pages = own.zip(words.as_chunks_mut::<PAGE_WORDS>().0);
        let increment = |page: &mut [u64]| page.iter_mut().for_each(|it| *it = it.wrapping_add(1));
        match self.changes {
            _ if phase == 0 => pages.for_each(|(number, page)| {
                let mut random = initial_words(number);
                page.fill_with(|| random.next_u64());
            }),
            Changes::All => {
                for (number, page) in pages {
                    // A fast recovery is worthless if it restores the wrong data.
                    if page[0] != initial_words(number).next_u64().wrapping_add(phase - 1) {
                        return Err(worker.abort(format!("wrong contents in page {number}")));
                    }
                    increment(page);
                }
            }
            Changes::OnePercent => {
                let changed = pages.skip(phase as usize % 100).step_by(100);
                changed.for_each(|(_, page)| increment(page));
                while cpu_time.elapsed() < SPARSE_PHASE_TIME {}
            }
        }
        if self.is_observed {
            print_event(&Event::Phase(PhaseTimes {
                number: phase as usize,
                start_ns,
                end_ns: monotonic_ns(),
            }));
        }
        Ok(Phase::Continue)
    }
}

/// Returns the generator of the initial contents of page `number`.
fn initial_words(number: usize) -> SplitMix64 {
    SplitMix64::new(1).skip((number * PAGE_WORDS) as u64)
}

/// Prints an [`Event`] whenever the library logs the end of a checkpoint.
struct CheckpointPrinter;

impl<S: Subscriber> Layer<S> for CheckpointPrinter {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        let (committed_ns, mut fields) = (monotonic_ns(), HashMap::new());
        event.record(&mut |field: &Field, value: &dyn Debug| {
            fields.insert(field.name(), format!("{value:?}"));
        });
        match fields.get("next_phase").map(|it| it.parse()) {
            Some(Ok(next_phase)) if fields.contains_key("commit") => {
                print_event(&Event::Committed(Checkpoint {
                    next_phase,
                    committed_ns,
                }));
            }
            Some(_) => print_event(&Event::Abandoned),
            None => {}
        }
    }
}

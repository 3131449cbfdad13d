//! Wake-up latency of a transaction that waits for a change.
//!
//! Two stations play ping-pong with a counter. One handoff consists of a commit, the update message
//! to the waiting station, and the start of that station's next attempt.

use std::time::{Duration, Instant};

use anyhow::Result;
use plurix::{Ptr, Station};

use super::heap_layout::word_at;
use crate::measurement::Measurement;
use crate::process::{Server, Transport};
use crate::timing::Plan;

/// Maximum wait, after which the other station is assumed to have failed.
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let transports = [Transport::Shared, Transport::Unix];
    transports.map(|it| measure(plan, it)).into_iter().collect()
}

fn measure(plan: &Plan, transport: Transport) -> Result<Measurement> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), transport)?;
    let join = || Station::join(&server.address, transport.station_options());
    let (mut first, mut second) = (join()?, join()?);
    let mut rounds = Vec::new();
    let (ping, pong) = (word_at(0, 0), word_at(1, 0));
    let count = plan.round_trips as u64;
    for round in 0..plan.rounds as u64 {
        let (from, to) = (round * count + 1, (round + 1) * count);
        let elapsed = std::thread::scope(|scope| {
            let responder = scope.spawn(|| {
                (from..=to).try_for_each(|number| {
                    wait_for(&mut second, ping, number)?;
                    put(&mut second, pong, number)
                })
            });
            let started = Instant::now();
            let result = (from..=to).try_for_each(|number| {
                put(&mut first, ping, number)?;
                wait_for(&mut first, pong, number)
            });
            let elapsed = started.elapsed();
            responder.join().expect("station thread panicked")?;
            result.map(|()| elapsed)
        })?;
        let handoff = elapsed.as_secs_f64() * 1e6 / (2 * plan.round_trips) as f64;
        let started = Instant::now();
        for number in from..=to {
            put(&mut first, word_at(2, 0), number)?;
        }
        let commit = started.elapsed().as_secs_f64() * 1e6 / plan.round_trips as f64;
        rounds.push((handoff, commit));
    }
    let name = format!("wakeup-{}", transport.name());
    let event = "from a commit to the retry of a waiting transaction on another station";
    let description = format!("{event}, {}", transport.description());
    let baseline = "commit without a waiter";
    let result = Measurement::with_baseline(name, description, "µs", baseline, &rounds);
    Ok(result)
}

fn put(station: &mut Station, word: Ptr<u64>, number: u64) -> plurix::Result<()> {
    station.transaction(|tx| tx.set(word, number))
}

fn wait_for(station: &mut Station, word: Ptr<u64>, number: u64) -> plurix::Result<()> {
    station.transaction(|tx| match *tx.get(word)? {
        found if found == number => Ok(()),
        _ => Err(tx.wait_for_change_for(WAIT_TIMEOUT)),
    })
}

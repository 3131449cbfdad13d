//! Raw round trip through shared-memory ring buffers between threads on two CPUs. This is the
//! transport's share of the latency of a commit or page miss.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use anyhow::{Context, Result};
use plurix_sys::{Error, Rings};

use crate::machine::{self, PinGuard};
use crate::measurement::{Measurement, format_median};
use crate::message_sizes::{self, MessageSizes};
use crate::timing::{Latencies, Plan};

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    Ok(vec![
        measure(plan, "rings-commit", message_sizes::commit()?)?,
        measure(plan, "rings-miss", message_sizes::miss()?)?,
    ])
}

fn measure(plan: &Plan, name: &str, sizes: MessageSizes) -> Result<Measurement> {
    let _pinned = PinGuard::new(0)?;
    let server_cpu = machine::allowed_cpu(1).context("the CPU affinity mask is empty")?;
    let (mut client_rings, descriptor) = Rings::create()?;
    let mut server_rings = Rings::open(&descriptor)?;
    let done = AtomicBool::new(false);
    let (mut rounds, mut p99s) = (Vec::new(), Vec::new());
    thread::scope(|scope| {
        let server = scope.spawn(|| {
            machine::pin(server_cpu)?;
            let mut buffer = vec![7; sizes.request.max(sizes.reply)];
            while receive(&mut server_rings, &mut buffer[..sizes.request], &done)? {
                server_rings.push([&buffer[..sizes.reply]])?;
            }
            anyhow::Ok(())
        });
        let mut buffer = vec![7; sizes.request.max(sizes.reply)];
        for _ in 0..plan.rounds {
            let round = Latencies::measure(plan.warm_up(), plan.round_trips, || {
                client_rings.push([&buffer[..sizes.request]])?;
                receive(&mut client_rings, &mut buffer[..sizes.reply], &done).map(drop)
            });
            // Stop the server before returning an error, or it would poll forever.
            let round = round.inspect_err(|_| done.store(true, Ordering::Release))?;
            rounds.push(round.p50());
            p99s.push(round.p99());
        }
        done.store(true, Ordering::Release);
        server.join().expect("echo thread panicked")
    })?;
    let MessageSizes { request, reply } = sizes;
    let description =
        format!("raw round trip, shared memory, {request} + {reply} bytes, both spinning, p50");
    let measurement = Measurement::new(name, description, "µs", rounds);
    Ok(measurement.note(format!("p99 {} µs", format_median(p99s))))
}

/// Fills `buffer` from the ring. Returns `false` if `done` is set first.
fn receive(rings: &mut Rings, buffer: &mut [u8], done: &AtomicBool) -> Result<bool, Error> {
    let mut received = 0;
    while received < buffer.len() {
        received += rings.pull(&mut buffer[received..])?;
        if done.load(Ordering::Relaxed) {
            return Ok(false);
        }
    }
    Ok(true)
}

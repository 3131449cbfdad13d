//! Baseline for a cold scan: a sender on another CPU streams frames, and the receiver copies them
//! into a single buffer.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Instant;

use anyhow::{Context, Result};
use plurix_sys::Rings;

use super::gb_per_second;
use crate::echo::EchoBaseline;
use crate::machine;
use crate::message_sizes::MessageSizes;
use crate::process::{Affinity, Transport, WaitMode};

/// Size of the request for one frame.
const REQUEST_BYTES: usize = 40;
/// Size of a frame, which is about the size of a page server's batch.
const FRAME_BYTES: usize = 64 << 10;
/// Number of outstanding frame requests.
const FRAMES_IN_FLIGHT: u64 = 8;

/// Receives at least `bytes` bytes over `transport`, and returns the throughput in GB/s.
pub(super) fn stream_rate(directory: &Path, transport: Transport, bytes: u64) -> Result<f64> {
    if transport == Transport::Shared {
        return shared_memory_rate(bytes);
    }
    let sizes = MessageSizes {
        request: REQUEST_BYTES,
        reply: FRAME_BYTES,
    };
    let directory = tempfile::tempdir_in(directory)?;
    let (wait_mode, cpu) = (WaitMode::Blocking, Affinity::Cpu(1));
    let mut echo = EchoBaseline::start(directory.path(), transport, wait_mode, sizes, cpu)?;
    let (frames, started) = (bytes.div_ceil(FRAME_BYTES as u64), Instant::now());
    echo.client.stream(frames, FRAMES_IN_FLIGHT.min(frames))?;
    Ok(gb_per_second(bytes, started.elapsed()))
}

fn shared_memory_rate(bytes: u64) -> Result<f64> {
    let (mut sender_rings, descriptor) = Rings::create()?;
    let mut rings = Rings::open(&descriptor)?;
    let done = &AtomicBool::new(false);
    let sender_cpu = machine::allowed_cpu(1).context("the CPU affinity mask is empty")?;
    thread::scope(|scope| {
        // Ignore the sender's result: the receiver also sees any error.
        scope.spawn(move || {
            machine::pin(sender_cpu)?;
            let (frame, mut sent) = (vec![7; FRAME_BYTES], 0);
            while !done.load(Ordering::Relaxed) {
                sent += sender_rings.push([&frame[sent..]])?;
                sent %= FRAME_BYTES;
            }
            anyhow::Ok(())
        });
        let mut receive = || {
            let (mut buffer, mut received) = (vec![0; FRAME_BYTES], 0);
            let started = Instant::now();
            while received < bytes {
                received += rings.pull(&mut buffer)? as u64;
            }
            Ok(gb_per_second(bytes, started.elapsed()))
        };
        let rate = receive();
        done.store(true, Ordering::Relaxed);
        rate
    })
}

//! Baseline for a cold scan: a sender on another CPU streams frames, and the receiver copies them
//! into a single buffer.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};

use anyhow::{Context, Result};
use plurix_sys::Rings;

use crate::echo::EchoBaseline;
use crate::machine;
use crate::message_sizes::MessageSizes;
use crate::process::{Affinity, Transport, WaitMode};

/// Size of the request for one frame.
const REQUEST_BYTES: usize = 40;
/// Number of outstanding frame requests.
const FRAMES_IN_FLIGHT: u64 = 8;

pub(super) enum RawStream {
    Socket {
        baseline: Box<EchoBaseline>,
        frame: usize,
    },
    Shared {
        rings: Rings,
        buffer: Vec<u8>,
        done: Arc<AtomicBool>,
        sender: Option<JoinHandle<Result<()>>>,
    },
}

impl RawStream {
    pub(super) fn start(directory: &Path, transport: Transport, frame: usize) -> Result<Self> {
        if transport == Transport::Shared {
            return Self::start_shared(frame);
        }
        let sizes = MessageSizes {
            request: REQUEST_BYTES,
            reply: frame,
        };
        let directory = tempfile::tempdir_in(directory)?;
        let (wait_mode, cpu) = (WaitMode::Blocking, Affinity::Cpu(1));
        let baseline = EchoBaseline::start(directory.path(), transport, wait_mode, sizes, cpu)?;
        let baseline = Box::new(baseline);
        Ok(Self::Socket { baseline, frame })
    }

    fn start_shared(frame: usize) -> Result<Self> {
        let (mut sender_rings, descriptor) = Rings::create()?;
        let rings = Rings::open(&descriptor)?;
        let done = Arc::new(AtomicBool::new(false));
        let sender_cpu = machine::allowed_cpu(1).context("the CPU affinity mask is empty")?;
        let sender_done = done.clone();
        let sender = thread::spawn(move || {
            machine::pin(sender_cpu)?;
            let bytes = vec![7; frame];
            let mut sent = 0;
            while !sender_done.load(Ordering::Relaxed) {
                sent += sender_rings.push([&bytes[sent..]])?;
                sent %= frame;
            }
            Ok(())
        });
        Ok(Self::Shared {
            rings,
            buffer: vec![0; frame],
            done,
            sender: Some(sender),
        })
    }

    /// Receives at least `bytes` bytes.
    pub(super) fn receive(&mut self, bytes: u64) -> Result<()> {
        match self {
            Self::Socket { baseline, frame } => {
                let frames = bytes.div_ceil(*frame as u64);
                let window = FRAMES_IN_FLIGHT.min(frames);
                baseline.client.stream(frames, window)?;
            }
            Self::Shared { rings, buffer, .. } => {
                let mut received = 0;
                while received < bytes {
                    received += rings.pull(buffer)? as u64;
                }
            }
        }
        Ok(())
    }
}

impl Drop for RawStream {
    fn drop(&mut self) {
        if let Self::Shared { done, sender, .. } = self {
            done.store(true, Ordering::Relaxed);
            // Ignore the sender's result: the receiver has already seen any error.
            let _ = sender.take().map(JoinHandle::join);
        }
    }
}

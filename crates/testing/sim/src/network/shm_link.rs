//! A link between two processes on one host, built on the same shared-memory rings as real
//! connections. A sleeping end is woken only when the rings request it, so a lost wake-up stalls
//! the run.

use plurix_sys::{Rings, WakeOn};
use plurix_wire::frame;

use super::Side;

/// Number of bytes read from the ring per call.
const PULL_BYTES: usize = 64 << 10;

/// Both ends of a shared-memory link.
#[derive(Debug)]
pub(super) struct ShmLink([End; 2]);

#[derive(Debug)]
struct End {
    rings: Rings,
    /// Bytes that did not fit into the ring yet.
    output: Vec<u8>,
    /// Bytes read from the ring that have not been consumed as frames.
    input: Vec<u8>,
    /// Receives each read, so that `input` need not be extended with zeros first.
    buffer: Vec<u8>,
}

impl End {
    fn new(rings: Rings) -> Self {
        let end = Self {
            rings,
            output: Vec::new(),
            input: Vec::new(),
            buffer: vec![0; PULL_BYTES],
        };
        assert!(end.try_sleep(), "a new ring has no input");
        end
    }

    /// Writes pending output to the ring. Returns whether the other end must be woken.
    fn push(&mut self) -> bool {
        let pushed = self.rings.push([&*self.output]);
        let pushed = pushed.expect("both ends follow the ring protocol");
        self.output.drain(..pushed);
        pushed > 0 && self.rings.should_wake(WakeOn::Input)
    }

    /// Reads all available input. Returns whether the other end must be woken because it waits for
    /// space.
    fn pull(&mut self) -> bool {
        let before = self.input.len();
        loop {
            let pulled = self.rings.pull(&mut self.buffer);
            let pulled = pulled.expect("both ends follow the ring protocol");
            self.input.extend_from_slice(&self.buffer[..pulled]);
            if pulled == 0 {
                return self.input.len() > before && self.rings.should_wake(WakeOn::InputOrSpace);
            }
        }
    }

    /// Prepares to sleep. Returns `false` if there is work to do instead.
    fn try_sleep(&self) -> bool {
        self.rings.prepare_to_sleep(match self.output.is_empty() {
            true => WakeOn::Input,
            false => WakeOn::InputOrSpace,
        })
    }

    /// Returns the length of the first frame if it is complete.
    fn frame_length(&self) -> Option<usize> {
        let length = frame::length(&self.input, usize::MAX).expect("no frame is too long");
        length.filter(|length| *length <= self.input.len())
    }
}

impl ShmLink {
    pub(super) fn new() -> Self {
        let (host, descriptor) = Rings::create().expect("memory can be shared");
        let guest = Rings::open(&descriptor).expect("memory can be shared");
        Self([End::new(host), End::new(guest)])
    }

    /// Sends a frame to `to`, after which the sender sleeps again. Returns whether `to` must be
    /// woken.
    pub(super) fn send(&mut self, to: Side, frame: &[u8]) -> bool {
        let from = &mut self.0[to.other() as usize];
        from.output.extend_from_slice(frame);
        let must_wake = from.push();
        // Ignore the result: if input has arrived for the sender, a wake-up is already scheduled.
        from.try_sleep();
        must_wake
    }

    /// Takes the next frame at a woken end, which sleeps again if there is none. Also returns the
    /// ends that must be polled next.
    pub(super) fn receive(&mut self, at: Side) -> (Option<Vec<u8>>, Vec<Side>) {
        let end = &mut self.0[at as usize];
        end.rings.mark_awake();
        let wakes_other = end.pull() | end.push();
        let length = end.frame_length();
        let frame = length.map(|length| end.input.drain(..length).collect());
        let polls_again = frame.is_some() || !end.try_sleep();
        let woken = [polls_again.then_some(at), wakes_other.then(|| at.other())];
        (frame, woken.into_iter().flatten().collect())
    }

    /// Returns whether this end has input to consume, even if the other end has closed.
    pub(super) fn has_input(&self, at: Side) -> bool {
        let end = &self.0[at as usize];
        end.rings.has_input() || end.frame_length().is_some()
    }

    /// Returns whether all output of this end has been written to the ring.
    pub(super) fn is_flushed(&self, end: Side) -> bool {
        self.0[end as usize].output.is_empty()
    }
}

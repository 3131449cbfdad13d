//! A link between processes of one host: the rings that real connections use carry its bytes. An end that sleeps is
//! woken only if the rings say so, and a wake-up that gets lost is a run that stands still.

use plurix_memory::{Rings, WakeOn};
use plurix_wire::frame;

use super::Side;

/// Bytes pulled at once.
const PULL_BYTES: usize = 64 << 10;

/// Both ends.
#[derive(Debug)]
pub(super) struct ShmLink([End; 2]);

#[derive(Debug)]
struct End {
    rings: Rings,
    /// What has found no room yet.
    output: Vec<u8>,
    /// What was pulled and is no whole frame yet, or one that nobody has taken.
    input: Vec<u8>,
}

impl End {
    fn new(rings: Rings) -> Self {
        let (output, input) = (Vec::new(), Vec::new());
        let end = Self {
            rings,
            output,
            input,
        };
        assert!(end.try_sleep(), "nothing was said yet");
        end
    }

    /// Returns whether the other end must be woken.
    fn push(&mut self) -> bool {
        let pushed = self.rings.push([&*self.output]);
        let pushed = pushed.expect("both ends keep to the rules");
        self.output.drain(..pushed);
        pushed > 0 && self.rings.should_wake(WakeOn::Input)
    }

    /// Returns whether the other end must be woken, because it waits for room.
    fn pull(&mut self) -> bool {
        let before = self.input.len();
        loop {
            let filled = self.input.len();
            self.input.resize(filled + PULL_BYTES, 0);
            let pulled = self.rings.pull(&mut self.input[filled..]);
            let pulled = pulled.expect("both ends keep to the rules");
            self.input.truncate(filled + pulled);
            if pulled == 0 {
                return filled > before && self.rings.should_wake(WakeOn::InputOrSpace);
            }
        }
    }

    /// Returns whether this end may sleep.
    fn try_sleep(&self) -> bool {
        self.rings.prepare_to_sleep(match self.output.is_empty() {
            true => WakeOn::Input,
            false => WakeOn::InputOrSpace,
        })
    }

    /// Bytes of the first frame, if all of it is there.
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

    /// An end that is awake sends a frame, and sleeps again; returns whether the other one, `to`, must be woken.
    pub(super) fn send(&mut self, to: Side, frame: &[u8]) -> bool {
        let from = &mut self.0[to.other() as usize];
        from.output.extend_from_slice(frame);
        let must_wake = from.push();
        // If there is input by now, it is about to be woken for that.
        from.try_sleep();
        must_wake
    }

    /// An end that was woken takes the next frame, and sleeps again if there is none; returns with it which ends have
    /// something to do now.
    pub(super) fn receive(&mut self, at: Side) -> (Option<Vec<u8>>, Vec<Side>) {
        let end = &mut self.0[at as usize];
        end.rings.mark_awake();
        let wakes_other = end.pull() | end.push();
        let frame = end
            .frame_length()
            .map(|length| end.input.drain(..length).collect());
        let polls_again = frame.is_some() || !end.try_sleep();
        let woken = [(at, polls_again), (at.other(), wakes_other)].into_iter();
        (
            frame,
            woken.filter_map(|(side, is)| is.then_some(side)).collect(),
        )
    }

    /// Whether there is something that this end will take, even if the other one has closed.
    pub(super) fn has_input(&self, at: Side) -> bool {
        let end = &self.0[at as usize];
        end.rings.has_input() || end.frame_length().is_some()
    }

    /// Whether all that this end has sent has found room.
    pub(super) fn is_flushed(&self, end: Side) -> bool {
        self.0[end as usize].output.is_empty()
    }
}

//! Workers and their logs, without a team: what is kept, what is followed, and what is forgotten.

use std::convert::Infallible;
use std::ops::Range;

use plurix_wire::message::peer::Received;

use super::*;

const LOCK: SyncId = SyncId(5);
const COUNTER: SyncId = SyncId(6);
const ROOM: u64 = 10_000;

/// A worker, its log, and its memory.
struct One {
    log: Log,
    recorder: Recorder,
    memory: Vec<u8>,
}

fn read(memory: &[u8], range: Range<u64>) -> Result<Vec<u8>, Infallible> {
    Ok(memory[range.start as usize..range.end as usize].to_vec())
}

fn receipt(worker: u32, received: Received) -> Receipt {
    Receipt { worker, received }
}

impl One {
    fn new(worker: usize, most: u64) -> Self {
        Self {
            log: Log::new(most),
            recorder: Recorder::new(worker),
            memory: vec![0; 1024],
        }
    }

    fn begin(&mut self, phase: u64) -> Option<Vec<Event>> {
        let known = self.recorder.begin(&mut self.log, phase);
        known.map(|events| events.to_vec())
    }

    fn store(&mut self, at: u64, bytes: &[u8]) {
        let range = at as usize..at as usize + bytes.len();
        self.recorder.lends(at..range.end as u64);
        self.memory[range].copy_from_slice(bytes);
    }

    fn does(&mut self, event: Event) {
        let Ok(()) = self.recorder.does(event, |it| read(&self.memory, it));
    }

    fn end(&mut self) -> bool {
        let Ok(is_repeatable) = self.recorder.end(|it| read(&self.memory, it));
        self.recorder.lasts(&mut self.log);
        is_repeatable
    }

    fn pass(&mut self, receipts: &[Receipt], line: u64, is_repeatable: bool) {
        self.recorder.passes_barrier(Some(receipts.to_vec()));
        self.recorder
            .passes_phase(&mut self.log, line, is_repeatable);
    }

    /// The team goes back to a line, and nobody else knows more orders.
    fn go_back(&mut self, line: u64) {
        self.log.resume(line, self.log.orders(line, ROOM));
    }

    fn known<const N: usize>(&mut self, phases: [u64; N]) -> [bool; N] {
        phases.map(|phase| self.begin(phase).is_some())
    }
}

#[test]
fn stores_are_entered_before_others_can_see_them() {
    let mut one = One::new(3, ROOM);
    assert_eq!(one.begin(7), None);
    one.store(8, b"ab");
    one.does(Event::Locked(LOCK));
    one.store(10, b"cd");
    one.store(100, b"x");
    one.does(Event::Unlocked(LOCK));
    // Whoever has the lock next.
    one.memory[100] = b'y';
    one.store(9, b"B");
    assert!(one.end());
    one.pass(&[receipt(3, Received::Lock(LOCK))], 0, true);
    one.go_back(7);
    let events = [
        Event::Locked(LOCK),
        Event::Stored(8, b"abcd".to_vec()),
        Event::Stored(100, b"x".to_vec()),
        Event::Unlocked(LOCK),
        Event::Stored(9, b"B".to_vec()),
    ];
    assert_eq!(one.begin(7), Some(events.to_vec()));
    assert_eq!(one.begin(8), None, "nobody has computed it");
    one.store(9, b"?");
    let Ok(_) = one.recorder.end(|range| read(&one.memory, range));
    assert_eq!(one.begin(8), None, "the team had not lasted");
    assert_eq!(one.log.kept(), 1);
}

#[test]
fn a_successor_receives_what_its_predecessor_had_and_in_its_place() {
    let (locked, counted) = (Received::Lock(LOCK), Received::Count(COUNTER, 41));
    let first = vec![receipt(0, locked), receipt(1, locked), receipt(0, locked)];
    let orders = Orders(vec![vec![first, vec![receipt(1, counted)]]]);
    let mut successor = One::new(1, ROOM);
    successor.log.resume(4, orders);
    let diverged = Diverged {
        worker: 1,
        phase: 4,
    };
    assert_eq!(successor.begin(4), None);
    let recorder = &mut successor.recorder;
    assert_eq!(recorder.arrives(), Err(diverged));
    assert_eq!(recorder.expects(Wish::Lock(COUNTER)), Err(diverged));
    assert_eq!(recorder.expects(Wish::Lock(LOCK)), Ok(Some((1, locked))));
    assert_eq!(recorder.expects(Wish::Lock(LOCK)), Err(diverged));
    assert_eq!(recorder.arrives(), Ok(()));
    recorder.passes_barrier(Some(Vec::new()));
    let expected = recorder.expects(Wish::Count(COUNTER));
    assert_eq!(expected, Ok(Some((0, counted))));
    assert_eq!(recorder.races(), Err(diverged));
    successor.begin(5);
    assert_eq!(successor.recorder.expects(Wish::Lock(LOCK)), Ok(None));
}

#[test]
fn what_rests_on_a_race_runs_again_and_so_does_all_behind_it() {
    let mut one = One::new(0, ROOM);
    for phase in 0..4 {
        assert_eq!(one.begin(phase), None);
        one.store(0, &[phase as u8]);
        if phase == 1 {
            assert_eq!(one.recorder.races(), Ok(()));
        }
        assert_eq!(one.end(), phase != 1);
        one.pass(&[], 0, phase != 1);
    }
    assert_eq!(one.log.orders(2, ROOM).0.len(), 2, "a line behind it helps");
    one.go_back(0);
    assert_eq!(one.known([0, 1, 2, 3]), [true, false, false, false]);
}

#[test]
fn of_a_phase_that_not_all_have_ended_only_work_alone_holds() {
    for is_alone in [true, false] {
        let mut one = One::new(0, ROOM);
        one.begin(0);
        if !is_alone {
            one.does(Event::Added(COUNTER, 1));
        }
        one.end();
        one.go_back(0);
        assert_eq!(one.known([0]), [is_alone]);
    }
}

#[test]
fn a_phase_with_too_many_receipts_has_no_order() {
    let mut one = One::new(0, ROOM);
    one.begin(0);
    one.end();
    one.recorder.passes_barrier(None);
    one.recorder.passes_phase(&mut one.log, 0, true);
    assert_eq!(one.log.orders(0, ROOM), Orders::default());
}

#[test]
fn a_phase_that_cannot_be_entered_is_not_gathered() {
    let mut one = One::new(0, 1000);
    one.begin(0);
    let mut gathered = 0;
    for _ in 0..100 {
        one.store(0, &[1; 100]);
        let Ok(()) = one.recorder.does(Event::Unlocked(LOCK), |range| {
            gathered += range.end - range.start;
            read(&one.memory, range)
        });
    }
    assert!(gathered <= 1000, "{gathered}");
    assert!(one.end(), "others may still have theirs");
    one.pass(&[], 0, true);
    one.go_back(0);
    assert_eq!(one.known([0]), [false]);
}

#[test]
fn behind_a_line_it_is_empty_and_never_larger_than_it_may_be() {
    let mut one = One::new(0, 1300);
    let run = |one: &mut One, phase, line| {
        one.begin(phase);
        one.store(0, &[1; 400]);
        one.end();
        one.pass(&[], line, true);
    };
    run(&mut one, 0, 0);
    assert!(!one.log.is_nearly_full());
    run(&mut one, 1, 0);
    assert!(one.log.is_nearly_full());
    run(&mut one, 2, 1);
    assert_eq!(one.known([0, 1, 2]), [false, true, false]);
    run(&mut one, 3, 4);
    one.go_back(4);
    assert_eq!(one.log.bytes, 0);
}

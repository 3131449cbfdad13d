//! Multithreaded ring tests on real memory. They also run under Miri.

use std::thread;

use super::blocking_endpoint::BlockingEndpoint;
use super::shared::BYTES;
use super::*;

/// Number of requests in the request-response test. It is lower under Miri, which is slow.
const ROUND_TRIPS: usize = if cfg!(miri) { 200 } else { 50_000 };
const CHUNKS: usize = if cfg!(miri) { 20 } else { 300 };

fn pair() -> (Rings, Rings) {
    let (creator, opener) = Shared::pair();
    (Rings::new(creator, 0), Rings::new(opener, 1))
}

fn pull(rings: &mut Rings) -> Vec<u8> {
    let mut buffer = vec![0; 2 * RING_BYTES];
    let count = rings.pull(&mut buffer).unwrap();
    buffer.truncate(count);
    buffer
}

#[test]
fn pushed_bytes_arrive_at_peer() {
    let (mut creator, mut opener) = pair();
    assert!(!opener.has_input() && pull(&mut opener).is_empty());
    assert_eq!(creator.push([&b"one"[..], b"", b" and two"]).unwrap(), 11);
    assert_eq!(opener.push([&b"back"[..]]).unwrap(), 4);
    assert!(opener.has_input());
    assert_eq!(pull(&mut opener), b"one and two");
    assert_eq!(pull(&mut creator), b"back");
    assert!(!opener.has_input() && !creator.has_input());
}

#[test]
fn push_is_partial_when_full_and_wraps_around() {
    let (mut creator, mut opener) = pair();
    let bytes: Vec<u8> = (0..RING_BYTES + 1000).map(|at| (at % 251) as u8).collect();
    assert_eq!(creator.push([&bytes[..]]).unwrap(), RING_BYTES);
    assert!(!creator.has_space());
    assert_eq!(creator.push([&b"more"[..]]).unwrap(), 0);
    let mut front = [0; 700];
    assert_eq!(opener.pull(&mut front).unwrap(), 700);
    assert!(creator.has_space());
    assert_eq!(creator.push([&bytes[RING_BYTES..]]).unwrap(), 700);
    let mut all = front.to_vec();
    all.extend(pull(&mut opener));
    assert_eq!(all, bytes[..RING_BYTES + 700]);
}

/// Neither side sleeps, so only the heads and tails order the accesses.
#[test]
fn polling_endpoints_transfer_stream() {
    const TOTAL: usize = CHUNKS * RING_BYTES / 3;
    let (mut creator, mut opener) = pair();
    let writer = thread::spawn(move || {
        let chunk: Vec<u8> = (0..251).collect();
        let mut at = 0;
        while at < TOTAL {
            let part = &chunk[at % 251..251.min(at % 251 + TOTAL - at)];
            at += creator.push([part]).unwrap();
            thread::yield_now();
        }
    });
    let (mut at, mut buffer) = (0, vec![0; RING_BYTES / 7 + 1]);
    while at < TOTAL {
        let count = opener.pull(&mut buffer).unwrap();
        let expected = (at..at + count).map(|at| (at % 251) as u8);
        assert!(buffer[..count].iter().copied().eq(expected), "from {at}");
        at += count;
        thread::yield_now();
    }
    writer.join().unwrap();
}

#[test]
fn sleeper_is_woken_once_and_only_for_its_condition() {
    use WakeOn::{Input, InputOrSpace, Urgent};
    let (mut creator, mut opener) = pair();
    creator.push([&b"x"[..]]).unwrap();
    assert!(!creator.should_wake(Input), "the peer is awake");
    assert!(!opener.prepare_to_sleep(Input), "input is available");
    pull(&mut opener);
    assert!(opener.prepare_to_sleep(Input));
    assert!(!creator.should_wake(InputOrSpace), "not waiting for space");
    assert!(creator.should_wake(Input));
    assert!(!creator.should_wake(Input), "already woken");
    opener.mark_awake();
    assert!(!opener.prepare_to_sleep(InputOrSpace), "space is available");
    opener.push([&vec![0; RING_BYTES][..]]).unwrap();
    assert!(opener.prepare_to_sleep(InputOrSpace));
    pull(&mut creator);
    assert!(creator.should_wake(InputOrSpace));
    assert!(opener.prepare_to_sleep(Input));
    opener.mark_awake();
    assert!(!creator.should_wake(Input));
    assert!(opener.prepare_to_sleep(Urgent));
    assert!(!creator.should_wake(Input), "the input is not urgent");
    assert!(creator.should_wake(Urgent));
}

#[test]
fn request_response_loses_no_wake_up() {
    let (mut creator, mut opener) = BlockingEndpoint::pair(pair());
    let responder = thread::spawn(move || {
        for _ in 0..ROUND_TRIPS {
            opener.pull(&mut [0; 8]);
            opener.push(b"answer");
        }
    });
    for _ in 0..ROUND_TRIPS {
        creator.push(b"question");
        creator.pull(&mut [0; 8]);
    }
    responder.join().unwrap();
}

#[test]
fn streaming_loses_no_wake_up() {
    const CHUNK_BYTES: usize = RING_BYTES / 3 + 1;
    let (mut creator, mut opener) = BlockingEndpoint::pair(pair());
    let writer = thread::spawn(move || {
        let chunk: Vec<u8> = (0..CHUNK_BYTES).map(|at| at as u8).collect();
        (0..CHUNKS).for_each(|_| creator.push(&chunk));
    });
    let (mut at, mut buffer) = (0, vec![0; RING_BYTES / 7 + 1]);
    while at < CHUNKS * CHUNK_BYTES {
        let count = opener.pull(&mut buffer);
        let expected = (at..at + count).map(|at| (at % CHUNK_BYTES) as u8);
        assert!(buffer[..count].iter().copied().eq(expected), "from {at}");
        at += count;
    }
    writer.join().unwrap();
}

#[test]
fn invalid_head_or_tail_is_rejected() {
    let (mut creator, mut opener) = pair();
    creator.push([&b"abc"[..]]).unwrap();
    for invalid in [RING_BYTES as u64 + 4, 1 << 40, 1 << 63] {
        let word = creator.shared.word(creator.outgoing.head);
        word.store(invalid, Ordering::Release);
        assert!(opener.pull(&mut [0; 9]).is_err());
        let word = opener.shared.word(opener.incoming.tail);
        word.store(invalid, Ordering::Release);
        let pushed = creator.push([&vec![0; RING_BYTES][..]]);
        assert!(pushed.is_err());
    }
}

#[test]
#[cfg(all(target_os = "linux", not(miri)))]
fn unsealed_memfd_is_rejected() {
    use rustix::fs::{MemfdFlags, ftruncate, memfd_create};

    let open = |flags, length: u64| {
        let memory = memfd_create("test", flags).unwrap();
        ftruncate(&memory, length).unwrap();
        Rings::open(&memory)
    };
    let (flags, length) = (MemfdFlags::ALLOW_SEALING, BYTES as u64);
    for memory in [open(flags, length), open(MemfdFlags::empty(), length)] {
        assert!(memory.is_err());
    }
    let (_creator, descriptor) = Rings::create().unwrap();
    assert!(ftruncate(&descriptor, 0).is_err());
    assert!(ftruncate(&descriptor, 2 * length).is_err());
}

//! Tests of the guarantees that a connection gives on every transport.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;

use plurix_wire::message::{Batch, FetchedPage, PageContent, StreamItem, ToStation};
use plurix_wire::{CommitNumber, Generation, PAGE_BYTES, PageNumber, StreamSequence, Term};

use super::*;
use TransportKind::{Shm, Socket, Tls};
use serde::{Deserialize, Serialize};

/// Asserts that an expression matches a pattern, and prints the value otherwise.
macro_rules! assert_matches {
    ($found:expr, $expected:pat) => {{
        let found = &$found;
        assert!(matches!(found, $expected), "{found:?}");
    }};
}
pub(crate) use assert_matches;

/// Wraps any serializable value as a message.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct TestMessage<T>(pub(crate) T);

impl<T: Serialize> Message for TestMessage<T> {}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TransportKind {
    Socket,
    Shm,
    Tls,
}

const TRANSPORTS: [TransportKind; 3] = [Socket, Shm, Tls];

/// Returns both ends of a connection over a Unix socket.
pub(crate) fn unix_pair(max_frame_bytes: usize) -> (Connection, Connection) {
    let (a, b) = UnixStream::pair().unwrap();
    let connection = |stream| Connection::new(Stream::Unix(stream), max_frame_bytes).unwrap();
    (connection(a), connection(b))
}

/// Returns both ends of a new connection.
fn pair(max_frame_bytes: usize, transport: TransportKind) -> (Connection, Connection) {
    match transport {
        Socket => unix_pair(max_frame_bytes),
        Shm => {
            let (a, b, _) = shm_pair(max_frame_bytes);
            (a, b)
        }
        Tls => crate::tls::tests::pair(max_frame_bytes),
    }
}

/// Returns both ends of a shared-memory connection, and the file that backs its rings.
fn shm_pair(max_frame_bytes: usize) -> (Connection, Connection, File) {
    let (mut a, mut b) = unix_pair(max_frame_bytes);
    let (rings, descriptor) = Rings::create().unwrap();
    a.queue(&TestMessage(0)).unwrap();
    a.offer_shm(rings, &descriptor).unwrap();
    let fd = b.receive_with_fd().unwrap();
    assert_eq!(b.next().unwrap(), Some(TestMessage(0)));
    b.attach_shm(&fd.unwrap()).unwrap();
    (a, b, File::from(descriptor))
}

/// Transfers the queued output, and returns the `count` expected messages plus any unexpected ones.
fn pump(from: &mut Connection, to: &mut Connection, count: usize) -> Vec<TestMessage<Vec<u8>>> {
    let mut messages = Vec::new();
    let start = Instant::now();
    loop {
        let sent = from.flush().unwrap();
        let received = to.receive().unwrap();
        while let Some(message) = to.next().unwrap() {
            messages.push(message);
        }
        // Data that the kernel has accepted may still be in transit.
        let is_done = messages.len() >= count || start.elapsed().as_secs() >= 10;
        if sent && !received && is_done {
            return messages;
        }
    }
}

#[test]
fn messages_of_all_sizes_arrive_whole_and_in_order() {
    let sizes = [0, 1, 100, 4096, READ_BYTES, 3 * READ_BYTES, 5 << 20, 7];
    for transport in TRANSPORTS {
        let (mut from, mut to) = pair(10 << 20, transport);
        let message = |(value, size)| TestMessage(vec![value; size]);
        let sent = Vec::from_iter((0u8..).zip(sizes).map(message));
        sent.iter().for_each(|message| from.queue(message).unwrap());
        assert_eq!(pump(&mut from, &mut to, sent.len()), sent);
    }
}

#[test]
fn zero_copy_pages_arrive_intact_under_backpressure() {
    TRANSPORTS.into_iter().for_each(pages_arrive_whole);
}

fn pages_arrive_whole(transport: TransportKind) {
    let (mut from, mut to) = pair(10 << 20, transport);
    let batch = |first: u32| {
        let pages = (first..first + 3 * MAX_BORROWED_SLICES as u32).map(|page| {
            StreamItem::Page(Box::new(FetchedPage {
                page: PageNumber(page),
                base: CommitNumber(1),
                held_from: CommitNumber(1),
                content: PageContent::Bytes(vec![page as u8; PAGE_BYTES].into()),
                deltas: Vec::new(),
            }))
        });
        ToStation::Batch(Batch {
            term: Term(1),
            generation: Generation(0),
            sequence: StreamSequence(u64::from(first)),
            through: CommitNumber(1),
            durable: CommitNumber(0),
            last: true,
            items: pages.collect(),
        })
    };
    let (mut received, mut retained) = (0, Vec::new());
    for first in 0..20 {
        from.send(&batch(first)).unwrap();
        // The reader lags, so that later messages find the socket full.
        if first % 4 == 3 {
            while received <= first {
                from.flush().unwrap();
                to.receive().unwrap();
                while let Some(message) = to.next::<ToStation>().unwrap() {
                    assert_eq!(message, batch(received));
                    // Retain some messages, which pins their input buffers.
                    retained.extend((received % 3 > 0).then_some((received, message)));
                    received += 1;
                }
            }
        }
    }
    for (number, message) in retained {
        assert_eq!(message, batch(number));
    }
    assert!(from.flush().unwrap() && received == 20);
}

#[test]
fn oversized_frame_is_rejected() {
    for transport in TRANSPORTS {
        let (mut from, mut to) = pair(1000, transport);
        from.queue(&TestMessage(vec![0u8; 5000])).unwrap();
        from.flush().unwrap();
        to.receive().unwrap();
        let error = to.next::<TestMessage<Vec<u8>>>().unwrap_err();
        assert_matches!(
            error,
            NetError::Wire(plurix_wire::Error::FrameTooLong { .. })
        );
    }
}

#[test]
fn close_is_reported_after_the_last_message() {
    for transport in TRANSPORTS {
        let (mut from, mut to) = pair(1000, transport);
        from.queue(&TestMessage("last")).unwrap();
        from.flush().unwrap();
        drop(from);
        to.wait(Duration::from_secs(10)).unwrap();
        assert!(to.poll_input().unwrap());
        assert_eq!(to.next().unwrap(), Some(TestMessage("last".to_owned())));
        to.check_closed().unwrap();
        assert!(matches!(to.poll_input(), Err(NetError::Closed)));
    }
}

#[test]
fn shm_poll_reports_close_only_after_check_closed() {
    let (from, mut to) = pair(1000, Shm);
    drop(from);
    assert!(!to.poll_input().unwrap());
    to.check_closed().unwrap();
    assert!(matches!(to.poll_input(), Err(NetError::Closed)));
}

#[test]
fn corrupted_ring_positions_are_rejected() {
    let is_corruption = |error: &NetError| error.to_string().contains("corrupted");
    let corrupted = |at| {
        let (local, remote, memory) = shm_pair(1 << 20);
        let position = (1u64 << 40).to_ne_bytes();
        memory.write_all_at(&position, at).unwrap();
        (local, remote)
    };
    // Corrupt the write position of each shared-memory ring, at these byte offsets.
    for at in [0, 256] {
        let (mut local, mut remote) = corrupted(at);
        let errors = local.receive().err().or(remote.receive().err());
        assert!(errors.is_some_and(|it| is_corruption(&it)), "{at}");
    }
    // Corrupt the read position of each ring. A writer checks it only when the ring seems full, so
    // send a large message.
    for at in [128, 384] {
        let (mut local, mut remote) = corrupted(at);
        let mut errors = Vec::new();
        for side in [&mut local, &mut remote] {
            side.queue(&TestMessage(vec![7u8; 1 << 20])).unwrap();
            errors.extend(side.flush().err());
        }
        assert!(matches!(&errors[..], [it] if is_corruption(it)), "{at}");
    }
}

/// The reader sleeps whenever it has no input, and the writer whenever the ring or socket is full.
/// Each must be woken by the other.
#[test]
fn sleeping_peers_wake_each_other() {
    const MESSAGES: u32 = 2000;
    for transport in TRANSPORTS {
        let (mut from, mut to) = pair(1 << 20, transport);
        let writer = std::thread::spawn(move || {
            for number in 0..MESSAGES {
                let bytes = vec![7u8; (number * 37 % 9001) as usize];
                from.queue(&TestMessage((number, bytes))).unwrap();
                while !from.flush().unwrap() {
                    from.wait(Duration::from_secs(20)).unwrap();
                }
            }
            from
        });
        let mut next = 0;
        while next < MESSAGES {
            if !to.receive_blocking().unwrap() {
                continue;
            }
            while let Some(TestMessage((number, bytes))) =
                to.next::<TestMessage<(u32, Vec<u8>)>>().unwrap()
            {
                assert_eq!((number, bytes.len()), (next, (next * 37 % 9001) as usize));
                next += 1;
            }
        }
        writer.join().unwrap();
    }
}

//! The data in one direction of a TCP connection.
//!
//! Only the receive queue can be peeked at. If the send queue holds data as well, the capture reads
//! everything from the receiver, and writes it to the sender again, as DMTCP does. The same data
//! may need more memory the second time, so this is done only if the buffers can still grow.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use libc::*;
use rustix::buffer::spare_capacity;
use rustix::io::Errno;
use rustix::net::{self, RecvFlags, SendFlags};

use super::options::{
    self, BOTH_LOCKS, BUFFER_LOCK, NO_PEEK_OFFSET, Override, PEEK_OFFSET, RECEIVE_BUFFER,
    SEND_BUFFER, SEND_LOCK,
};
use super::tcp::Info;
use super::{CAPTURE, unread};
use crate::error::{Context as _, Error, Result, unsupported};
use crate::sys::socket::{OptionId, unsent};

const UNSENT_LIMIT: OptionId = (SOL_TCP, TCP_NOTSENT_LOWAT);
/// The options with which a sender holds nothing back.
const NO_DELAY: [(OptionId, c_int); 3] = [
    ((SOL_TCP, TCP_CORK), 0),
    ((SOL_TCP, TCP_NODELAY), 1),
    (UNSENT_LIMIT, c_int::MAX),
];
/// The size of a segment on the loopback device.
const SEGMENT_BYTES: usize = 64 << 10;
/// Maximum duration of a transfer that may be abandoned, and of one that must succeed.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(50);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(150);

/// Half of the maximum sizes of the receive buffer and the send buffer, which data can always fill.
static RECEIVE_CAPACITY: LazyLock<usize> = LazyLock::new(|| maximum_size("tcp_rmem") / 2);
static SEND_CAPACITY: LazyLock<usize> = LazyLock::new(|| maximum_size("tcp_wmem") / 2);

/// Reads the last of the three buffer sizes in the sysctl setting `net.ipv4.NAME`.
fn maximum_size(name: &str) -> usize {
    let text = std::fs::read_to_string(format!("/proc/sys/net/ipv4/{name}")).unwrap_or_default();
    let maximum = text.split_whitespace().nth(2);
    maximum.and_then(|it| it.parse().ok()).unwrap_or(4 << 20)
}

/// Returns the data that `sender` has written to a TCP connection and `receiver` has not read. The
/// data is still in the connection afterwards.
///
/// Only the receive queue can be peeked at. If the send queue has data too, everything is normally
/// read and then written again. Where that is impossible, `flush` moves all data into the receive
/// queue instead, and the checkpoint is refused if the data does not fit.
pub(super) fn capture(sender: &OwnedFd, sender_info: &Info, receiver: &OwnedFd) -> Result<Vec<u8>> {
    if is_send_queue_empty(sender) {
        return peek_all(receiver);
    }

    // The send queue may hold only data whose acknowledgment is delayed.
    acknowledge(receiver);

    if !is_send_queue_empty(sender) && can_refill(sender_info, receiver) {
        return drain_and_refill(sender, receiver);
    }
    flush(sender, receiver)?;
    peek_all(receiver)
}

/// Returns whether data that is read from `receiver` can be written to its sender again.
fn can_refill(sender_info: &Info, receiver: &OwnedFd) -> bool {
    // After its FIN, the sender cannot write any more.
    if sender_info.has_sent_fin() {
        return false;
    }
    // Without `SO_BUF_LOCK` (Linux 5.15), a fixed buffer cannot grow.
    options::get(receiver, BUFFER_LOCK).is_ok()
}

/// Returns the data that `sender` has written to a TCP connection and `receiver` has not read, by
/// reading all of it and writing it again. If the data might not fit the second time, refuses the
/// checkpoint instead, and permanently limits the buffers so that a later attempt can succeed.
fn drain_and_refill(sender: &OwnedFd, receiver: &OwnedFd) -> Result<Vec<u8>> {
    let send_buffer = options::get(sender, SEND_BUFFER).context(CAPTURE)? as usize;
    let bytes = unread(receiver) + unsent(sender).context(CAPTURE)?;
    // The kernel may need half of a buffer for its own overhead, which the two `*_CAPACITY` values
    // already exclude. The receive buffer can grow to its maximum during the refill.
    let capacity = *RECEIVE_CAPACITY + usize::min(*SEND_CAPACITY, send_buffer / 2);
    if bytes > capacity {
        // Restrict the buffers, so that the program cannot queue as much again. A checkpoint then
        // becomes possible as soon as the receiver has read some of the data.
        options::set(receiver, RECEIVE_BUFFER, *RECEIVE_CAPACITY as c_int / 2).context(CAPTURE)?;
        limit_unsent(sender).context(CAPTURE)?;
        return refuse_excess_data();
    }

    let refill = |data: Vec<u8>| fill(sender, receiver, &data).map(|()| data);
    // A failure from here on may have lost data. The job must not continue without it, so the error
    // has the exit code of a killed job, unlike a refusal, after which the job continues.
    drain(sender, receiver, bytes)
        .and_then(refill)
        .map_err(|error| Error::Host {
            message: format!("cannot refill a TCP connection of the program: {error}"),
            exit_code: crate::Namespaces::EXIT_KILLED,
        })
}

fn refuse_excess_data<T>() -> Result<T> {
    unsupported("has more unread data in a TCP connection than its buffers could take back")
}

/// Copies the receive queue of a TCP `socket` without consuming it, up to the amount that a restore
/// can put into a new connection.
pub(super) fn peek_up_to_capacity(socket: &OwnedFd) -> io::Result<Vec<u8>> {
    let mut data = vec![0; unread(socket).min(*RECEIVE_CAPACITY + *SEND_CAPACITY)];
    // Do not read an empty queue, because that would consume a pending error.
    if !data.is_empty() {
        // Turn off the program's peek offset meanwhile, so that the copy starts at the first byte.
        let _offset = Override::new(socket, &[(PEEK_OFFSET, NO_PEEK_OFFSET)]);
        let (count, _) = net::recv(socket, &mut data[..], RecvFlags::PEEK | RecvFlags::DONTWAIT)?;
        data.truncate(count);
    }
    Ok(data)
}

/// Copies the whole receive queue, or refuses the checkpoint.
pub(super) fn peek_all(socket: &OwnedFd) -> Result<Vec<u8>> {
    let data = peek_up_to_capacity(socket).context(CAPTURE)?;
    if data.len() < unread(socket) {
        return refuse_excess_data();
    }
    Ok(data)
}

/// Moves the contents of the send queue to the receive queue.
pub(super) fn flush(sender: &OwnedFd, receiver: &OwnedFd) -> Result<()> {
    let _options = Override::new(sender, &NO_DELAY);
    make_room_until(receiver, || is_send_queue_empty(sender))
}

/// Enlarges the buffer of `receiver` if necessary, and waits until its sender `is_done`. Refuses
/// the checkpoint if that takes longer than [`FLUSH_TIMEOUT`].
pub(super) fn make_room_until(receiver: &OwnedFd, is_done: impl Fn() -> bool) -> Result<()> {
    acknowledge(receiver);
    if !is_done() {
        grow_receive_buffer(receiver, *RECEIVE_CAPACITY);
    }
    poll_until_done(receiver, FLUSH_TIMEOUT, || Ok(is_done())).or_else(|_| refuse_excess_data())
}

/// Reads and returns all data that `sender` has written to a TCP connection and `receiver` has not
/// read, which is at most `bytes`. This empties the send queue and the receive queue.
fn drain(sender: &OwnedFd, receiver: &OwnedFd, bytes: usize) -> io::Result<Vec<u8>> {
    // Until these guards are dropped, the sender holds nothing back, and the receiver's buffer size
    // is locked. Autotuning would otherwise enlarge it at every checkpoint, as for a fast reader.
    let _sender = Override::new(sender, &NO_DELAY);
    let _receiver = Override::new(
        receiver,
        &[(BUFFER_LOCK, BOTH_LOCKS), (PEEK_OFFSET, NO_PEEK_OFFSET)],
    );
    let mut data = Vec::with_capacity(bytes);
    // Each read makes room for more of the send queue, so repeat until both queues are empty.
    poll_until_done(receiver, TRANSFER_TIMEOUT, || {
        while let count @ 1.. = unread(receiver) {
            data.reserve(count);
            net::recv(receiver, spare_capacity(&mut data), RecvFlags::DONTWAIT)?;
        }
        Ok(is_send_queue_empty(sender) && unread(receiver) == 0)
    })?;
    Ok(data)
}

/// Writes all of `data` from `sender` into a TCP connection whose `receiver` does not read, because
/// the program is stopped. The buffers are enlarged as far as necessary. If the receive buffer had
/// to grow, the sender also gets a lasting limit on its unsent data.
pub(super) fn fill(sender: &OwnedFd, receiver: &OwnedFd, data: &[u8]) -> io::Result<()> {
    // A send buffer whose size the program has set is not autotuned, so enlarge it meanwhile.
    let is_fixed = options::get(sender, BUFFER_LOCK).is_ok_and(|locks| locks & SEND_LOCK != 0);
    let mut overrides = vec![Override::new(sender, &NO_DELAY)];
    if is_fixed {
        overrides.push(Override::enlarge(sender, SEND_BUFFER));
    }

    let has_grown = send_and_grow(sender, receiver, data)?;
    drop(overrides);

    // The running program would fill the enlarged buffer too, so each refill would need a larger
    // one than the last. `limit_unsent` prevents that by keeping half of the send buffer free.
    if has_grown {
        limit_unsent(sender)?;
    }
    Ok(())
}

/// Sends all of `data`, and enlarges the buffer of `receiver` whenever the connection is full.
/// Returns whether that was necessary.
fn send_and_grow(sender: &OwnedFd, receiver: &OwnedFd, mut data: &[u8]) -> io::Result<bool> {
    let mut requested_bytes = 0;
    poll_until_done(receiver, TRANSFER_TIMEOUT, || {
        match net::send(sender, data, SendFlags::DONTWAIT | SendFlags::NOSIGNAL) {
            Ok(sent) => data = &data[sent..],
            // Start from half of the data that the receiver holds, and add a segment on each
            // attempt, so that its buffer grows only as needed.
            Err(Errno::AGAIN) => {
                requested_bytes = requested_bytes.max(unread(receiver) / 2) + SEGMENT_BYTES;
                grow_receive_buffer(receiver, requested_bytes);
            }
            Err(error) => return Err(error.into()),
        }
        Ok(data.is_empty())
    })?;
    Ok(requested_bytes > 0)
}

/// Calls `step`, which moves data through a TCP connection, until it returns `true`. Between the
/// calls, `receiver` acknowledges its data and announces its window, so that the sender continues
/// without delay. After `timeout`, the data is assumed not to fit into the buffers.
fn poll_until_done(
    receiver: &OwnedFd,
    timeout: Duration,
    mut step: impl FnMut() -> io::Result<bool>,
) -> io::Result<()> {
    let start = Instant::now();
    while !step()? {
        if start.elapsed() > timeout {
            let text = "its data exceeds net.ipv4.tcp_rmem and tcp_wmem";
            return Err(io::Error::other(text));
        }
        acknowledge(receiver);
        std::thread::sleep(Duration::from_micros(20));
    }
    Ok(())
}

fn is_send_queue_empty(sender: &OwnedFd) -> bool {
    unsent(sender).is_ok_and(|it| it == 0)
}

/// Makes `receiver` send a delayed acknowledgment and a window update immediately.
fn acknowledge(receiver: &OwnedFd) {
    // An even value sends the pending acknowledgment without turning delayed ones off.
    let _ = options::set(receiver, (SOL_TCP, TCP_QUICKACK), 2);
    if unread(receiver) > 0 {
        let _offset = Override::new(receiver, &[(PEEK_OFFSET, NO_PEEK_OFFSET)]);
        // Even a peek makes the kernel announce a window that has grown.
        let _ = net::recv(receiver, &mut [0], RecvFlags::PEEK | RecvFlags::DONTWAIT);
    }
}

/// Enlarges the receive buffer for `bytes` of data. Unlike `SO_RCVBUF`, a low-water mark does so
/// beyond `net.core.rmem_max`.
fn grow_receive_buffer(receiver: &OwnedFd, bytes: usize) {
    let mark = bytes.min(*RECEIVE_CAPACITY) as c_int;
    let options = [(BUFFER_LOCK, 0), ((SOL_SOCKET, SO_RCVLOWAT), mark)];
    // The buffer keeps its size when the options get their former values.
    drop(Override::new(receiver, &options));
}

/// Reserves half of the send buffer for captures, unless the program has set a limit.
fn limit_unsent(sender: &OwnedFd) -> io::Result<()> {
    match options::get(sender, UNSENT_LIMIT)? {
        0 => options::set(sender, UNSENT_LIMIT, options::get(sender, SEND_BUFFER)? / 2),
        _ => Ok(()),
    }
}

//! Tests, with a raw protocol client, that the page server's shutdown message reaches a peer that
//! is slow to read.

use std::io::{ErrorKind, Write};
use std::net::TcpStream;
use std::time::Duration;

use plurix::net::{Address, Credentials};
use plurix::{Options, PageServer, ServerOptions, Station};
use plurix_net::Connection;
use plurix_net::handshake::{Client, connect};
use plurix_wire::message::{
    IncarnationTag, Join, PageRange, Request, SessionRejection, ToLeader, ToStation, Welcome,
};
use plurix_wire::{PageNumber, frame};
use rustix::fd::AsFd;
use rustix::net::Shutdown;
use rustix::net::sockopt::set_socket_recv_buffer_size;

const TIMEOUT: Duration = Duration::from_secs(60);

const PAGES_PER_FETCH: u32 = 1024;
const FETCHES: u32 = 4;

#[test]
fn shutdown_message_reaches_a_slow_peer_that_keeps_sending() {
    let dir = tempfile::tempdir().unwrap();
    let tcp = "127.0.0.1:0".parse().unwrap();
    let mut options = ServerOptions::new(dir.path().join("heap"), tcp);
    options.failure_timeout = TIMEOUT;
    let server = PageServer::open(options).unwrap();
    let (addresses, stop) = (server.addresses(), server.stop_handle());
    let [unix, Address::Tcp(tcp)] = &addresses[..] else {
        panic!("expected a Unix and a TCP address, got {addresses:?}")
    };
    let server = std::thread::spawn(|| server.run());
    let written = write_pages(unix);
    // Avoid the loopback address, for which the client would use the Unix socket.
    let tcp = tcp.replace("127.0.0.1", "0.0.0.0").parse().unwrap();
    let credentials = Credentials::default();
    let client = Client::new(&credentials, None, TIMEOUT);
    let (mut slow_peer, _) = connect(&tcp, &client).unwrap();
    // Fix the size of the receive buffer, so that the server's replies back up. The kernel would
    // otherwise grow it to several megabytes.
    set_socket_recv_buffer_size(&slow_peer, 64 << 10).unwrap();
    slow_peer.queue(&ToLeader::Join(Join::default())).unwrap();
    let Some(ToStation::Welcome(welcome)) = next_message(&mut slow_peer) else {
        panic!("expected a Welcome message")
    };
    for range in written {
        let snapshot = welcome.through;
        let fetch = Request::Fetch { range, snapshot };
        slow_peer.queue(&request(&welcome, fetch)).unwrap();
    }
    assert!(slow_peer.flush().unwrap());
    while !is_backlogged(unix) {
        std::thread::yield_now();
    }
    let send_socket = slow_peer.as_fd().try_clone_to_owned().unwrap();
    let heartbeat = request(&welcome, Request::Heartbeat);
    let sender =
        std::thread::spawn(move || send_repeatedly(TcpStream::from(send_socket), &heartbeat));
    stop.stop();
    let last = std::iter::from_fn(|| next_message(&mut slow_peer)).last();
    let shutting_down = ToStation::Rejected(SessionRejection::ShuttingDown);
    assert_eq!(last, Some(shutting_down));
    // The server may already have closed the connection.
    let _ = rustix::net::shutdown(&slow_peer, Shutdown::Both);
    sender.join().unwrap();
    server.join().unwrap().unwrap();
}

/// Fills pages with nonzero data, so that fetch replies are large, and returns their ranges.
fn write_pages(address: &Address) -> Vec<PageRange> {
    let mut station = Station::join(address, Options::default()).unwrap();
    let bytes = vec![7u8; (PAGES_PER_FETCH * 4096) as usize];
    let mut write = || {
        let written = station.transaction(|tx| tx.alloc_slice_from(&bytes));
        let first = PageNumber((written.unwrap().offset() / 4096) as u32);
        PageRange::new(first, PAGES_PER_FETCH)
    };
    (0..FETCHES).map(|_| write()).collect()
}

fn request(welcome: &Welcome, request: Request) -> ToLeader {
    let tag = IncarnationTag::new(welcome.incarnation, welcome.generation);
    ToLeader::Request(tag, request)
}

/// Returns whether the server has received all fetches and has replies that do not fit into the
/// socket buffer.
fn is_backlogged(address: &Address) -> bool {
    let status = plurix::status(address, None).unwrap();
    let all_received = status.fetches >= u64::from(FETCHES * PAGES_PER_FETCH);
    all_received && status.stations.iter().any(|s| s.backlog_bytes > 0)
}

/// Sends `message` repeatedly until the socket fails.
fn send_repeatedly(mut socket: TcpStream, message: &ToLeader) {
    let mut frame = Vec::new();
    frame::encode(message, &mut frame).unwrap();
    let mut rest = &frame[..];
    loop {
        match socket.write(rest) {
            Ok(count) if count < rest.len() => rest = &rest[count..],
            Ok(_) => rest = &frame,
            Err(error) if error.kind() == ErrorKind::WouldBlock => std::thread::yield_now(),
            Err(_) => return,
        }
    }
}

/// Returns the next message, or `None` when the connection is closed.
fn next_message(connection: &mut Connection) -> Option<ToStation> {
    let mut is_closed = connection.flush().is_err();
    loop {
        if let Some(message) = connection.next().unwrap() {
            return Some(message);
        }
        if is_closed {
            return None;
        }
        connection.wait(TIMEOUT).unwrap();
        is_closed = connection.receive().is_err();
    }
}

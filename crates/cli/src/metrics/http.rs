//! A minimal HTTP server for plain-text responses, with one request per connection.
//!
//! Clients may be slow or malicious, so each request has a size limit and a deadline. When there
//! are too many connections, the oldest is closed. Idle clients therefore cannot lock out a health
//! probe.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Weak};
use std::thread::{self};
use std::time::{Duration, Instant};

use httparse::{EMPTY_HEADER, Request, Status::Complete};
use rustix::process::{Resource, getrlimit};

use crate::output;
use crate::threads::spawn;

/// Maximum number of open connections. Beyond it, the oldest is closed.
const CONNECTIONS_MAX: usize = 64;
/// Deadline for reading a request and sending its response.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST_BYTES_MAX: usize = 8 << 10;
const HEADERS_MAX: usize = 64;
/// Pause after `accept` has failed, usually for lack of descriptors.
const BACK_OFF: Duration = Duration::from_millis(100);
/// Polling interval while waiting for an evicted connection's thread to exit.
const EVICTION_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// An HTTP status line and a body.
pub(super) type Response = (&'static str, String);

pub(super) const OK: &str = "200 OK";
pub(super) const NOT_FOUND: &str = "404 Not Found";
pub(super) const UNAVAILABLE: &str = "503 Service Unavailable";

/// Serves requests on background threads until the process exits. `handler` maps a path to its
/// response.
pub(super) fn serve(
    listener: TcpListener,
    handler: impl Fn(&str) -> Response + Send + Sync + 'static,
) -> io::Result<()> {
    let handler = Arc::new(handler);
    spawn("plurix-metrics", move || {
        accept_connections(&listener, &handler)
    })
}

/// Starts a thread for each connection to `listener`. Never returns.
fn accept_connections(
    listener: &TcpListener,
    handler: &Arc<impl Fn(&str) -> Response + Send + Sync + 'static>,
) {
    let mut open: Vec<Weak<TcpStream>> = Vec::new();
    let mut has_warned = false;
    loop {
        let stream = match listener.accept() {
            Ok((stream, _)) => Arc::new(stream),
            Err(error) => {
                if !has_warned {
                    has_warned = true;
                    output::eprint_line(format_args!(
                        "warning: cannot accept connections for metrics: {error}; check ulimit -n"
                    ));
                }
                open.iter().for_each(close_connection);
                thread::sleep(BACK_OFF);
                continue;
            }
        };
        make_room(&mut open);
        open.push(Arc::downgrade(&stream));
        let handler = Arc::clone(handler);
        // If the thread cannot be spawned, the connection is dropped.
        let serve = move || drop(serve_connection(&stream, &*handler));
        let _ = spawn("plurix-http", serve);
    }
}

/// Closes the oldest of the `open` connections until the limit allows another one.
fn make_room(open: &mut Vec<Weak<TcpStream>>) {
    // Use at most 1/16 of the file descriptors, because the page server needs the rest.
    let budget = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / 16;
    let open_max = budget.clamp(1, CONNECTIONS_MAX as u64) as usize;
    loop {
        // Each connection's thread holds a strong reference until it exits.
        open.retain(|stream| stream.strong_count() > 0);
        if open.len() < open_max {
            return;
        }
        close_connection(&open[0]);
        thread::sleep(EVICTION_POLL_INTERVAL);
    }
}

/// Closes a connection if it is still open.
fn close_connection(stream: &Weak<TcpStream>) {
    if let Some(stream) = stream.upgrade() {
        let _ = stream.shutdown(Shutdown::Both);
    }
}

/// Reads one request and sends the response. A client that disconnects early is ignored.
fn serve_connection(stream: &TcpStream, handler: &impl Fn(&str) -> Response) -> io::Result<()> {
    let deadline = Instant::now() + CONNECTION_TIMEOUT;
    let set_timeouts = || {
        let remaining = deadline.saturating_duration_since(Instant::now());
        // A socket timeout of zero would mean no timeout.
        let remaining = Some(remaining.max(Duration::from_millis(1)));
        stream.set_read_timeout(remaining)?;
        stream.set_write_timeout(remaining)
    };
    let mut socket = stream;
    let (mut request, mut length) = ([0; REQUEST_BYTES_MAX], 0);
    let response = loop {
        set_timeouts()?;
        let count = socket.read(&mut request[length..])?;
        length += count;
        if let Some(response) = respond(&request[..length], handler) {
            break response;
        }
        if count == 0 || Instant::now() > deadline {
            return Ok(());
        }
    };
    set_timeouts()?;
    socket.write_all(response.as_bytes())?;
    // Drain the input first. Closing a socket with unread data resets the connection, which can
    // discard the response.
    socket.shutdown(Shutdown::Write)?;
    while Instant::now() < deadline && socket.read(&mut request)? > 0 {}
    Ok(())
}

/// Returns the serialized response to `request`, or `None` if the request is incomplete.
fn respond(request: &[u8], handler: &impl Fn(&str) -> Response) -> Option<String> {
    let mut headers = [EMPTY_HEADER; HEADERS_MAX];
    let mut parsed = Request::new(&mut headers);
    let status = parsed.parse(request);
    let method = parsed.method.unwrap_or_default();
    let (status, text) = match status {
        Ok(Complete(_)) if !["GET", "HEAD"].contains(&method) => (
            "405 Method Not Allowed",
            "only GET and HEAD are supported\n".to_owned(),
        ),
        Ok(Complete(_)) => handler(parsed.path.unwrap_or_default()),
        Ok(_) if request.len() < REQUEST_BYTES_MAX => return None,
        Ok(_) | Err(httparse::Error::TooManyHeaders) => (
            "431 Request Header Fields Too Large",
            "the request is too long\n".to_owned(),
        ),
        Err(error) => ("400 Bad Request", format!("{error}\n")),
    };
    let head = format!(
        "HTTP/1.1 {status}\r\nContent-Type: text/plain; version=0.0.4; charset=utf-8\r\n\
         Content-Length: {}\r\nAllow: GET, HEAD\r\nConnection: close\r\n\r\n",
        text.len()
    );
    Some(if method == "HEAD" { head } else { head + &text })
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;

    fn server() -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        serve(listener, |path| (OK, format!("this is {path}"))).unwrap();
        address
    }

    fn send_request(address: SocketAddr, parts: &[&str]) -> String {
        let mut stream = TcpStream::connect(address).unwrap();
        for part in parts {
            stream.write_all(part.as_bytes()).unwrap();
        }
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    }

    #[test]
    fn fragmented_request_is_served_and_oversized_one_rejected() {
        let address = server();
        let reply = send_request(address, &["GET /a HT", "TP/1.1\r\nHost: x\r\n", "\r\n"]);
        assert!(reply.starts_with("HTTP/1.1 200 OK\r\n"), "{reply}");
        assert!(reply.ends_with("\r\n\r\nthis is /a"), "{reply}");
        let reply = send_request(address, &["HEAD /a HTTP/1.1\r\n\r\n"]);
        assert!(reply.contains("Content-Length: 10\r\n") && reply.ends_with("\r\n\r\n"));
        let long = "x".repeat(2 * REQUEST_BYTES_MAX);
        let many = "a: b\r\n".repeat(2 * HEADERS_MAX);
        for headers in [long, many] {
            let reply = send_request(address, &["GET / HTTP/1.1\r\n", &headers]);
            assert!(reply.starts_with("HTTP/1.1 431 "), "{reply}");
        }
    }

    #[test]
    fn idle_connections_do_not_block_new_clients() {
        let address = server();
        let silent = || TcpStream::connect(address).unwrap();
        let _silent: Vec<TcpStream> = (0..3 * CONNECTIONS_MAX).map(|_| silent()).collect();
        let reply = send_request(address, &["GET / HTTP/1.1\r\n\r\n"]);
        assert!(reply.starts_with("HTTP/1.1 200 OK\r\n"), "{reply}");
    }
}

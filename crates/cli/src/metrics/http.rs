//! As much of HTTP as pages of text need: each connection brings one request.
//!
//! Whoever connects may be slow, or mean harm. So a request has limits in bytes and in time, and of too many
//! connections the oldest are ended: nobody keeps a probe out by saying nothing.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Weak};
use std::thread::{self, Builder};
use std::time::{Duration, Instant};

use httparse::{EMPTY_HEADER, Request, Status::Complete};
use rustix::process::{Resource, getrlimit};

use crate::output;

/// When there are more, the oldest is ended.
const CONNECTIONS_MAX: usize = 64;
/// For a request and what it is told.
const TIME_MAX: Duration = Duration::from_secs(10);
/// Bytes of a request.
const REQUEST_BYTES_MAX: usize = 8 << 10;
const HEADERS_MAX: usize = 64;
/// Pause after `accept` has failed, usually for lack of descriptors.
const BACK_OFF: Duration = Duration::from_millis(100);
/// Until somebody has gone.
const PAUSE: Duration = Duration::from_millis(1);

/// A status, and a text.
pub(super) type Page = (&'static str, String);

pub(super) const OK: &str = "200 OK";
pub(super) const NOT_FOUND: &str = "404 Not Found";
pub(super) const UNAVAILABLE: &str = "503 Service Unavailable";

/// Shows `page` to whoever connects and names its path, for as long as the process lives.
pub(super) fn serve(
    listener: TcpListener,
    page: impl Fn(&str) -> Page + Send + Sync + 'static,
) -> io::Result<()> {
    let page = Arc::new(page);
    let accept = move || {
        let mut open: Vec<Weak<TcpStream>> = Vec::new();
        let mut has_warned = false;
        loop {
            let stream = match listener.accept() {
                Ok((stream, _)) => stream,
                Err(error) => {
                    if !std::mem::replace(&mut has_warned, true) {
                        output::note(format_args!(
                            "warning: cannot accept connections for metrics: {error}; check ulimit -n"
                        ));
                    }
                    open.iter().for_each(shed);
                    thread::sleep(BACK_OFF);
                    continue;
                }
            };
            // The page server needs the other descriptors.
            let share = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / 16;
            let open_max = share.clamp(1, CONNECTIONS_MAX as u64) as usize;
            loop {
                // The thread of a connection has a part in it until it ends.
                open.retain(|stream| stream.strong_count() > 0);
                if open.len() < open_max {
                    break;
                }
                shed(&open[0]);
                thread::sleep(PAUSE);
            }
            let stream = Arc::new(stream);
            open.push(Arc::downgrade(&stream));
            let page = Arc::clone(&page);
            let thread = Builder::new().name("plurix-http".to_owned());
            // Who cannot be served finds the connection closed.
            let _ = thread.spawn(move || converse(&stream, &*page));
        }
    };
    let thread = Builder::new().name("plurix-metrics".to_owned());
    thread.spawn(accept).map(drop)
}

/// Ends a connection, unless it has already ended.
fn shed(stream: &Weak<TcpStream>) {
    if let Some(stream) = stream.upgrade() {
        let _ = stream.shutdown(Shutdown::Both);
    }
}

/// Takes one request and shows the page. Whoever goes away misses nothing that it wanted.
fn converse(stream: &TcpStream, page: &impl Fn(&str) -> Page) -> io::Result<()> {
    let end = Instant::now() + TIME_MAX;
    let wait = || {
        let left = end.saturating_duration_since(Instant::now());
        // The system takes zero for no limit.
        let left = Some(left.max(Duration::from_millis(1)));
        stream.set_read_timeout(left)?;
        stream.set_write_timeout(left)
    };
    let mut socket = stream;
    let (mut request, mut length) = ([0; REQUEST_BYTES_MAX], 0);
    let response = loop {
        wait()?;
        let count = socket.read(&mut request[length..])?;
        length += count;
        if let Some(response) = respond(&request[..length], page) {
            break response;
        }
        if count == 0 || Instant::now() > end {
            return Ok(());
        }
    };
    wait()?;
    socket.write_all(response.as_bytes())?;
    // To close a connection on which something is unread would destroy what is on its way.
    socket.shutdown(Shutdown::Write)?;
    while Instant::now() < end && socket.read(&mut request)? > 0 {}
    Ok(())
}

/// What is said to `request`; nothing if there is more of it to come.
fn respond(request: &[u8], page: &impl Fn(&str) -> Page) -> Option<String> {
    let mut headers = [EMPTY_HEADER; HEADERS_MAX];
    let mut parsed = Request::new(&mut headers);
    let status = parsed.parse(request);
    let method = parsed.method.unwrap_or_default();
    let (status, text) = match status {
        Ok(Complete(_)) if !["GET", "HEAD"].contains(&method) => (
            "405 Method Not Allowed",
            "only GET is possible here\n".to_owned(),
        ),
        Ok(Complete(_)) => page(parsed.path.unwrap_or_default()),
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

    fn ask(address: SocketAddr, parts: &[&str]) -> String {
        let mut stream = TcpStream::connect(address).unwrap();
        for part in parts {
            stream.write_all(part.as_bytes()).unwrap();
        }
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    }

    #[test]
    fn a_request_may_come_in_parts_and_too_long_ones_are_refused() {
        let address = server();
        let told = ask(address, &["GET /a HT", "TP/1.1\r\nHost: x\r\n", "\r\n"]);
        assert!(told.starts_with("HTTP/1.1 200 OK\r\n"), "{told}");
        assert!(told.ends_with("\r\n\r\nthis is /a"), "{told}");
        let told = ask(address, &["HEAD /a HTTP/1.1\r\n\r\n"]);
        assert!(told.contains("Content-Length: 10\r\n") && told.ends_with("\r\n\r\n"));
        let long = "x".repeat(2 * REQUEST_BYTES_MAX);
        let many = "a: b\r\n".repeat(2 * HEADERS_MAX);
        for headers in [long, many] {
            let told = ask(address, &["GET / HTTP/1.1\r\n", &headers]);
            assert!(told.starts_with("HTTP/1.1 431 "), "{told}");
        }
    }

    #[test]
    fn those_who_say_nothing_keep_nobody_out() {
        let address = server();
        let silent = || TcpStream::connect(address).unwrap();
        let _silent: Vec<TcpStream> = (0..3 * CONNECTIONS_MAX).map(|_| silent()).collect();
        let told = ask(address, &["GET / HTTP/1.1\r\n\r\n"]);
        assert!(told.starts_with("HTTP/1.1 200 OK\r\n"), "{told}");
    }
}

//! What an HTTP server answers.

use std::io::{Read, Write};
use std::net::TcpStream;

/// What an HTTP server answers to `request`: the status, the headers, and the body.
pub(crate) fn send_request(address: &str, request: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let code = response.split(' ').nth(1).unwrap().parse().unwrap();
    (code, response)
}

/// What an HTTP server answers to a question for `path`.
pub(crate) fn get(address: &str, path: &str) -> (u16, String) {
    let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    send_request(address, &request)
}

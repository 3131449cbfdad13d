//! A minimal HTTP client.

use std::io::{Read, Write};
use std::net::TcpStream;

/// Sends a raw `request`, and returns the status code and the whole response, including headers.
pub(crate) fn send_request(address: &str, request: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let code = response.split(' ').nth(1).unwrap().parse().unwrap();
    (code, response)
}

/// Sends a GET request for `path`, and returns the status code and the whole response.
pub(crate) fn get(address: &str, path: &str) -> (u16, String) {
    let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    send_request(address, &request)
}

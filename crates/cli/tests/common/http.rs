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

/// Returns the value of the metric `name` of the page server that sent the message `ready`.
pub(crate) fn metric(ready: &serde_json::Value, name: &str) -> Option<f64> {
    let (_, page) = get(ready["metrics"].as_str().unwrap(), "/metrics");
    let mut lines = page.lines();
    lines.find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
}

//! The wire formats of PMI.
//!
//! ```text
//!   version 1:  cmd=put key=a value=b\n
//!   version 2:  26    cmd=kvs-put;key=a;value=b;
//! ```
//!
//! In version 2, the length of the rest comes first, and a semicolon in a value is doubled.

use std::io::{self, BufRead};

/// Width of the length field of version 2.
const LENGTH_BYTES: usize = 6;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Version {
    One,
    Two,
}

/// A request or a reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Message {
    pub(super) version: Version,
    pub(super) command: String,
    fields: Vec<(String, String)>,
}

impl Message {
    /// Reads the next message. Fails at the end of the stream.
    pub(super) fn read(reader: &mut impl BufRead, version: Version) -> io::Result<Self> {
        let mut bytes = Vec::new();
        match version {
            Version::One => {
                if reader.read_until(b'\n', &mut bytes)? == 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
            }
            Version::Two => {
                let mut length = [0; LENGTH_BYTES];
                reader.read_exact(&mut length)?;
                let length = String::from_utf8_lossy(&length).trim().parse();
                bytes.resize(length.map_err(io::Error::other)?, 0);
                reader.read_exact(&mut bytes)?;
            }
        }
        Ok(Self::parse(&String::from_utf8_lossy(&bytes), version))
    }

    /// Parses a message without its length. Its first field names the command.
    pub(super) fn parse(text: &str, version: Version) -> Self {
        let parts = match version {
            Version::One => text.split_whitespace().map(str::to_owned).collect(),
            Version::Two => split_at_single_semicolons(text),
        };
        let pairs = parts.iter().filter_map(|part| part.split_once('='));
        let mut fields = pairs.map(|(key, value)| (key.to_owned(), value.to_owned()));
        Self {
            version,
            command: fields.next().unwrap_or_default().1,
            fields: fields.collect(),
        }
    }

    pub(super) fn encode(&self) -> String {
        let fields = self.fields.iter().map(|(key, value)| (&**key, value));
        let fields = std::iter::once(("cmd", &self.command)).chain(fields);
        match self.version {
            Version::One => {
                let parts = fields.map(|(key, value)| format!("{key}={value}"));
                Vec::from_iter(parts).join(" ") + "\n"
            }
            Version::Two => {
                let parts = fields.map(|it| format!("{}={};", it.0, it.1.replace(';', ";;")));
                let text = String::from_iter(parts);
                format!("{:<LENGTH_BYTES$}{text}", text.len())
            }
        }
    }

    pub(super) fn get(&self, key: &str) -> Option<&str> {
        let (_, value) = self.fields.iter().find(|(name, _)| name == key)?;
        Some(value)
    }

    /// Returns the reply `command` to this request, with the result `code`.
    pub(super) fn reply(&self, command: &str, code: i32) -> Self {
        let reply = Self {
            version: self.version,
            command: command.to_owned(),
            fields: Vec::new(),
        };
        // A client with several threads finds the recipient by this id.
        match self.get("thrid") {
            Some(id) => reply.with("thrid", id).with("rc", code),
            None => reply.with("rc", code),
        }
    }

    pub(super) fn with(mut self, key: &str, value: impl ToString) -> Self {
        self.fields.push((key.to_owned(), value.to_string()));
        self
    }
}

/// Splits `text` after each semicolon that is not doubled, and removes the doubling.
fn split_at_single_semicolons(text: &str) -> Vec<String> {
    let mut parts = Vec::new();
    let mut part = String::new();
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        if character == ';' && characters.next_if_eq(&';').is_none() {
            parts.push(std::mem::take(&mut part));
        } else {
            part.push(character);
        }
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_survive_a_round_trip() {
        for (version, text, value) in [
            (Version::One, "cmd=put key=a value=b=c;\n", "b=c;"),
            (
                Version::Two,
                "31    cmd=kvs-put;key=a;value=b c;;d;",
                "b c;d",
            ),
        ] {
            let message = Message::read(&mut text.as_bytes(), version).unwrap();
            assert_eq!(message.get("value"), Some(value));
            assert_eq!(message.encode(), text);
        }
    }
}

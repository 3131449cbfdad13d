//! Length-prefixed message framing for byte streams.
//!
//! A frame consists of a little-endian `u32` length, the message in
//! [postcard](https://postcard.jamesmunns.com/wire-format.html) encoding, and the message's
//! attachments, such as pages and write sets.
//!
//! ```text
//!  0          4                                                        4 + length
//! +----------+------------------+----------------+---------------+-----+
//! | length   | postcard message | attachment     | attachment    | ... |
//! | u32      |                  | length, varint | bytes         |     |
//! +----------+------------------+----------------+---------------+-----+
//! ```
//!
//! Attachments make up most of the traffic, so they bypass serde. The sender can transmit them
//! without copying, and the receiver shares one buffer among all attachments of a frame.

use bytes::{Buf, Bytes};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::Error;

/// Size of the frame header, in bytes.
pub const HEADER_BYTES: usize = 4;
/// Maximum frame length between cluster members, in bytes. Commits and batches stay below it.
pub const FRAME_BYTES_MAX: usize = 48 << 20;
/// Maximum frame length accepted from an unauthenticated peer, in bytes.
pub const HANDSHAKE_BYTES_MAX: usize = 8 << 10;

/// A message that can be framed: a serde body, plus attachments (byte strings) that serde skips.
pub trait Message: Serialize {
    /// Calls `_visit` with each attachment, in the order that [`attach`](Self::attach) expects.
    fn attachments<'a>(&'a self, _visit: impl FnMut(&'a [u8])) {}

    /// Fills in the attachments of a deserialized message, calling `_take` once for each.
    fn attach(&mut self, _take: impl FnMut() -> Result<Bytes, Error>) -> Result<(), Error> {
        Ok(())
    }
}

/// An attachment that was not copied to the output buffer.
#[derive(Debug, Clone, Copy)]
pub struct BorrowedAttachment<'a> {
    /// Offset in the output buffer at which the attachment must be inserted.
    pub at: usize,
    /// The attachment's contents.
    pub bytes: &'a [u8],
}

/// Appends `message` to `out` as one frame.
///
/// # Errors
/// Returns [`Error::FrameTooLong`] and leaves `out` unchanged if the message exceeds
/// [`FRAME_BYTES_MAX`].
pub fn encode<M: Message>(message: &M, out: &mut Vec<u8>) -> Result<(), Error> {
    encode_vectored(message, out, |_| false).map(drop)
}

/// Like [`encode`], but does not copy the attachments for which `should_borrow` returns `true`.
/// Returns those attachments with their offsets in `out`.
pub fn encode_vectored<'a, M: Message>(
    message: &'a M,
    out: &mut Vec<u8>,
    mut should_borrow: impl FnMut(&[u8]) -> bool,
) -> Result<Vec<BorrowedAttachment<'a>>, Error> {
    let start = out.len();
    out.extend_from_slice(&[0; HEADER_BYTES]);
    if let Err(error) = postcard::serialize_with_flavor(message, &mut *out) {
        out.truncate(start);
        return Err(Error::Unencodable(error));
    }
    let (mut borrowed, mut borrowed_bytes) = (Vec::new(), 0);
    message.attachments(|bytes| {
        append_length(bytes.len(), out);
        if should_borrow(bytes) {
            let at = out.len();
            borrowed.push(BorrowedAttachment { at, bytes });
            borrowed_bytes += bytes.len();
        } else {
            out.extend_from_slice(bytes);
        }
    });
    let length = out.len() - start - HEADER_BYTES + borrowed_bytes;
    if length > FRAME_BYTES_MAX {
        out.truncate(start);
        let limit = FRAME_BYTES_MAX;
        return Err(Error::FrameTooLong { length, limit });
    }
    out[start..start + HEADER_BYTES].copy_from_slice(&(length as u32).to_le_bytes());
    Ok(borrowed)
}

/// Appends `length` as a postcard varint: seven bits per byte, least significant first.
fn append_length(mut length: usize, out: &mut Vec<u8>) {
    while length >= 0x80 {
        out.push(length as u8 | 0x80);
        length >>= 7;
    }
    out.push(length as u8);
}

/// Returns the length of the first frame in `bytes`, including its header, or `None` if the header
/// is incomplete.
///
/// # Errors
/// Returns [`Error::FrameTooLong`] as soon as the header declares more than `limit` bytes, so that
/// an untrusted peer cannot make the receiver buffer the frame.
pub fn length(bytes: &[u8], limit: usize) -> Result<Option<usize>, Error> {
    let Some(header) = bytes.first_chunk::<HEADER_BYTES>() else {
        return Ok(None);
    };
    let length = u32::from_le_bytes(*header) as usize;
    if length > limit {
        return Err(Error::FrameTooLong { length, limit });
    }
    Ok(Some(HEADER_BYTES + length))
}

/// Decodes exactly one frame, including its header. The attachments are copied into one shared
/// buffer.
pub fn decode<M: Message + DeserializeOwned>(frame: &[u8]) -> Result<M, Error> {
    let (message, rest) = decode_body(frame)?;
    attach(message, Bytes::copy_from_slice(rest))
}

/// Like [`decode`], but without copying. The attachments are slices of `frame` and keep it alive.
pub fn decode_shared<M: Message + DeserializeOwned>(frame: &Bytes) -> Result<M, Error> {
    let (message, rest) = decode_body(frame)?;
    attach(message, frame.slice(frame.len() - rest.len()..))
}

/// Deserializes the message without its attachments, and returns it with the remaining bytes.
fn decode_body<M: DeserializeOwned>(frame: &[u8]) -> Result<(M, &[u8]), Error> {
    let body = frame.get(HEADER_BYTES..);
    let body = body.ok_or(Error::Invalid("truncated frame header"))?;
    postcard::take_from_bytes::<M>(body).map_err(Error::Message)
}

fn attach<M: Message>(mut message: M, mut rest: Bytes) -> Result<M, Error> {
    message.attach(|| take_attachment(&mut rest))?;
    if !rest.is_empty() {
        return Err(Error::Invalid("trailing bytes after the message"));
    }
    Ok(message)
}

/// Splits the next length-prefixed attachment off `rest`.
fn take_attachment(rest: &mut Bytes) -> Result<Bytes, Error> {
    let (length, after) = postcard::take_from_bytes::<u32>(rest).map_err(Error::Message)?;
    let (prefix_len, length) = (rest.len() - after.len(), length as usize);
    if length > after.len() {
        return Err(Error::Invalid("attachment extends past the frame"));
    }
    rest.advance(prefix_len);
    Ok(rest.split_to(length))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::Deserialize;

    /// A message with attachments.
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct TestMessage(u32, #[serde(skip)] Vec<Bytes>, usize);

    impl Message for TestMessage {
        fn attachments<'a>(&'a self, visit: impl FnMut(&'a [u8])) {
            self.1.iter().map(|bytes| &bytes[..]).for_each(visit);
        }

        fn attach(&mut self, mut take: impl FnMut() -> Result<Bytes, Error>) -> Result<(), Error> {
            self.1 = (0..self.2).map(|_| take()).collect::<Result<_, _>>()?;
            Ok(())
        }
    }

    fn test_message(lengths: &[usize]) -> TestMessage {
        let contents = (7..).zip(lengths);
        let contents = contents.map(|(value, length)| Bytes::from(vec![value; *length]));
        TestMessage(300, contents.collect(), lengths.len())
    }

    fn framed(message: &TestMessage) -> Vec<u8> {
        let mut frame = Vec::new();
        encode(message, &mut frame).unwrap();
        frame
    }

    #[test]
    fn frame_round_trips_and_rejects_trailing_bytes() {
        for lengths in [&[][..], &[0], &[5], &[4096, 0, 127, 128, 70_000]] {
            let message = test_message(lengths);
            let frame = framed(&message);
            assert_eq!(length(&frame, 100_000).unwrap(), Some(frame.len()));
            assert_eq!(decode::<TestMessage>(&frame).unwrap(), message);
            let shared = Bytes::from(frame.clone());
            assert_eq!(decode_shared::<TestMessage>(&shared).unwrap(), message);
            let longer = Bytes::from([&frame[..], &[0]].concat());
            assert!(decode::<TestMessage>(&longer).is_err());
            assert!(decode_shared::<TestMessage>(&longer).is_err());
        }
    }

    #[test]
    fn truncated_frame_is_rejected() {
        let frame = framed(&test_message(&[5, 300]));
        for end in 0..frame.len() {
            assert!(decode::<TestMessage>(&frame[..end]).is_err(), "{end}");
        }
    }

    #[test]
    fn borrowed_attachments_splice_into_the_same_frame() {
        let message = test_message(&[300, 10, 200]);
        let mut out = b"before".to_vec();
        let borrowed = encode_vectored(&message, &mut out, |bytes| bytes.len() >= 200).unwrap();
        assert_eq!(borrowed.len(), 2);
        for BorrowedAttachment { at, bytes } in borrowed.into_iter().rev() {
            out.splice(at..at, bytes.iter().copied());
        }
        assert_eq!(out[6..], framed(&message));
    }

    #[test]
    fn borrowed_attachments_count_toward_size_limit() {
        let (message, mut out) = (test_message(&[FRAME_BYTES_MAX]), Vec::new());
        let encoded = encode_vectored(&message, &mut out, |_| true);
        assert!(matches!(encoded, Err(Error::FrameTooLong { .. })));
        assert!(out.is_empty());
    }

    #[test]
    fn oversized_frame_is_rejected_from_its_header() {
        assert!(length(&u32::MAX.to_le_bytes(), 100).is_err());
        assert_eq!(length(&[1, 0], 100).unwrap(), None);
    }
}

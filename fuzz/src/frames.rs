//! Fuzzes the frame decoders. Any frame must decode to a message or an error, and a decoded message
//! must survive an encoding round trip.

use std::collections::BTreeMap;
use std::fmt::Debug;

use bytes::Bytes;
use plurix_wire::frame::{self, FRAME_BYTES_MAX, HANDSHAKE_BYTES_MAX, HEADER_BYTES, Message};
use plurix_wire::handshake::{ClientHello, ClientProof, MAGIC, Rejection, ServerFrame, VERSION};
use plurix_wire::message::peer::{PeerHello, PeerHelloAck, ToPeer};
use plurix_wire::message::replication::ToServer;
use plurix_wire::message::shards::{StoreRequest, StoreResponse};
use plurix_wire::{ClusterId, PAGE_BYTES};
use serde::de::DeserializeOwned;

use crate::generate::Generator;
use crate::input::Input;
use crate::mutate::{SplitMix64, random_bytes};
use crate::{Seeds, diffs, write_set};

/// Byte strings of at least this length are sent without copying.
const ZERO_COPY_BYTES_MIN: usize = 16;
/// Number of messages generated in order to find one of each kind.
const SAMPLES: u64 = 3_000;

pub(crate) fn check_to_peer(bytes: &[u8]) {
    check::<ToPeer>(bytes);
    check::<ToServer>(bytes);
    check::<PeerHello>(bytes);
    check::<PeerHelloAck>(bytes);
}

pub(crate) fn check_store(bytes: &[u8]) {
    check::<StoreRequest>(bytes);
    check::<StoreResponse>(bytes);
}

pub(crate) fn store_seeds() -> Seeds {
    let mut requests = seeds::<StoreRequest>();
    // Both directions have a message called `Pages`.
    let rename = |(kind, body)| (&*format!("Response-{kind}").leak(), body);
    requests.extend(seeds::<StoreResponse>().into_iter().map(rename));
    requests
}

/// Checks the handshake decoders: the greeting as a whole frame including its header, and the other
/// messages as frame bodies.
pub(crate) fn check_handshake(bytes: &[u8]) {
    if let Ok(Some(length)) = frame::length(bytes, HANDSHAKE_BYTES_MAX) {
        assert!(length <= HEADER_BYTES + HANDSHAKE_BYTES_MAX);
    }
    match ClientHello::decode(&framed(bytes)) {
        Ok(hello) => {
            assert_eq!((hello.magic, hello.version), (MAGIC, VERSION));
            assert_eq!(ClientHello::decode(&encoded(&hello)), Ok(hello));
        }
        Err(Rejection::Version { offered, .. }) => assert_ne!(offered, VERSION),
        Err(_) => {}
    }
    check::<ClientHello>(bytes);
    check::<ServerFrame>(bytes);
    check::<ClientProof>(bytes);
}

/// Checks the decoder of `M` on a frame with this body.
pub(crate) fn check<M: Message + DeserializeOwned + PartialEq + Debug>(body: &[u8]) {
    let full_frame = framed(body);
    let length = frame::length(&full_frame, FRAME_BYTES_MAX);
    assert_eq!(length, Ok(Some(full_frame.len())));
    assert!(frame::length(&full_frame, body.len().saturating_sub(1)).is_err() || body.is_empty());
    let Ok(message) = frame::decode::<M>(&full_frame) else {
        return;
    };
    let canonical = encoded(&message);
    assert!(canonical.len() <= full_frame.len(), "not the shortest form");
    let decoded: M = frame::decode(&canonical).expect("an encoded message can be decoded");
    assert_eq!(decoded, message);
    assert_eq!(encoded(&decoded), canonical);
    let mut out = Vec::new();
    let is_zero_copy = |bytes: &[u8]| bytes.len() >= ZERO_COPY_BYTES_MIN;
    let borrowed =
        frame::encode_vectored(&message, &mut out, is_zero_copy).expect("it was encoded above");
    for piece in borrowed.into_iter().rev() {
        out.splice(piece.at..piece.at, piece.bytes.iter().copied());
    }
    assert_eq!(out, canonical, "vectored encoding changed the frame");
}

fn framed(body: &[u8]) -> Vec<u8> {
    [&(body.len() as u32).to_le_bytes(), body].concat()
}

fn encoded<M: Message>(message: &M) -> Vec<u8> {
    let mut out = Vec::new();
    frame::encode(message, &mut out).expect("a decoded message is no longer than its frame");
    out
}

/// Returns a deterministic frame body for each kind of message. The kind is given by the message's
/// first two enum variants.
pub(crate) fn seeds<M: Message + DeserializeOwned>() -> Seeds {
    let strings = [
        vec![7; PAGE_BYTES].into(),
        write_set::sample().as_bytes().clone(),
        diffs::sample().as_bytes().clone(),
        Bytes::new(),
    ];
    let mut seeds = BTreeMap::new();
    for number in 0..SAMPLES {
        let bytes = random_bytes(&mut SplitMix64::new(number), 400);
        let mut input = Input::new(&bytes);
        let mut generator = Generator::new(&mut input, &|_, input| input.near(1));
        let mut message: M = generator.generate();
        let kind = generator.variants.iter().take(2).copied();
        let kind = kind.collect::<Vec<_>>().join("-");
        let mut strings = strings.iter();
        if strings.any(|bytes| message.attach(|| Ok(bytes.clone())).is_ok()) {
            let body = || encoded(&message).split_off(HEADER_BYTES);
            seeds.entry(kind).or_insert_with(body);
        }
    }
    let named = |(kind, body): (String, _)| (&*kind.leak(), body);
    seeds.into_iter().map(named).collect()
}

pub(crate) fn handshake_seeds() -> Seeds {
    let hello = ClientHello {
        magic: MAGIC,
        version: VERSION,
        nonce: [3; 16],
        cluster: Some(ClusterId([5; 16])),
    };
    let mut seeds = seeds::<ServerFrame>();
    seeds.push(("client-hello", encoded(&hello).split_off(HEADER_BYTES)));
    seeds
}

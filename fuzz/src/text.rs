//! Fuzzes the parsers for user-supplied text: addresses and secrets.

use plurix::net::{Address, Secret};

use crate::Seeds;

pub(crate) fn check(bytes: &[u8]) {
    assert_eq!(Secret::new(bytes).is_ok(), bytes.len() >= 16);
    let Ok(text) = str::from_utf8(bytes) else {
        return;
    };
    match text.parse::<Address>() {
        Ok(address) => {
            let shown = address.to_string();
            assert_eq!(shown.parse(), Ok(address), "{shown:?} does not round-trip");
        }
        Err(error) => assert!(error.to_string().contains(text), "{error} omits the input"),
    }
}

pub(crate) fn seeds() -> Seeds {
    let texts = [
        ("ip4", "127.0.0.1:7700"),
        ("ip6", "[::1]:7700"),
        ("name", "node-1:80"),
        ("unix", "unix:/run/plurix.sock"),
        ("path", "./plurix.sock"),
    ];
    texts.map(|(name, text)| (name, text.into())).to_vec()
}

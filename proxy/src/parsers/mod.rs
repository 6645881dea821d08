//! Everything that reads the bytes of a client who has not logged in. No IO.

pub mod connection_string;
pub mod endpoint_name;
pub mod proxy_header;
pub mod scram;
pub mod startup;
pub mod websocket;

use self::scram::{Binding, Exchange, Verifier};
use self::startup::Packet;

/// Gives `bytes` to every parser, for property tests and `examples/fuzz_parsers.rs`. Panics if one
/// of them breaks a promise.
pub fn exercise(bytes: &[u8]) {
    if let Ok(Packet::Startup(mut startup)) = Packet::parse(bytes) {
        let _ = endpoint_name::take(&mut startup, Some("ep-1"));
        let packet = startup.encode();
        let Ok(Packet::Startup(again)) = Packet::parse(&packet[4..]) else {
            panic!("what Postgres would get is no start-up packet");
        };
        assert_eq!(again.parameters, startup.parameters);
    }

    if let Ok(0) = proxy_header::missing_bytes(bytes) {
        let _ = proxy_header::parse(bytes);
    }

    let _ = websocket::Header::parse(bytes);
    if let Ok(Ok(target)) = std::str::from_utf8(bytes).map(connection_string::parse) {
        let again = Packet::parse(&target.startup.encode()[4..]);
        assert_eq!(again, Ok(Packet::Startup(target.startup)));
    }

    let _ = std::str::from_utf8(bytes).map(Verifier::parse);
    let verifier = Verifier::of_nobody("secret", b"role");
    let binding = Binding::Offered(vec![7; 32]);
    let _ = Exchange::begin(&verifier, &binding, bytes, "nonce");
    let first = b"SCRAM-SHA-256\0\0\0\0\x0bn,,n=,r=abc";
    if let Ok(exchange) = Exchange::begin(&verifier, &binding, first, "nonce") {
        assert!(exchange.finish(bytes).is_err(), "a role without a password has logged in");
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    /// Pieces of all that the parsers read, so that random input gets beyond their first checks.
    const PIECES: [&[u8]; 20] = [
        b"\0\x03\0\0user\0u\0",
        b"options\0",
        b"database\0",
        b"endpoint=",
        b"@ep-1",
        b"-pooler",
        b"\0",
        b"\\",
        b" ",
        b"PROXY TCP4 ",
        b"10.0.0.1 ",
        b"\r\n",
        b"\r\n\r\n\0\r\nQUIT\n\x21",
        b"\x11\0\x0c",
        b"SCRAM-SHA-256",
        b"\0\0\0\0\x0b",
        b"n,,n=,r=abc",
        b"c=biws,r=abcnonce",
        b",p=",
        b"$4096:",
    ];

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 5000,
            rng_seed: RngSeed::Fixed(1),
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn no_input_breaks_a_parser(
            pieces in prop::collection::vec(
                prop_oneof![
                    4 => prop::sample::select(&PIECES[..]).prop_map(<[u8]>::to_vec),
                    1 => prop::collection::vec(any::<u8>(), 0..13),
                ],
                0..10,
            ),
            is_startup: bool,
        ) {
            let bytes = pieces.concat();
            exercise(&if is_startup { [PIECES[0], &bytes, b"\0\0"].concat() } else { bytes });
        }
    }
}

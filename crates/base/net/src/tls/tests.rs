//! Tests of TLS authentication and of man-in-the-middle attacks. Each attack must fail with a
//! specific error.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::thread::JoinHandle;
use std::time::Duration;

use plurix_wire::ClusterId;
use plurix_wire::frame::HANDSHAKE_BYTES_MAX;
use plurix_wire::handshake::{ClientHello, ClientProof, Rejection, ServerFrame};

use super::*;
use crate::connection::Connection;
use crate::connection::tests::{TestMessage, assert_matches};
use crate::handshake::tests::{client, rejection};
use crate::handshake::{ConnectError, Progress, ServerHandshake, connect};
use crate::keys::{Authority, CredentialsError, Machine};
use crate::transport::Stream;
use crate::{Address, Credentials, Secret};

/// Asserts that `$error` is a permanent TLS error whose reason matches `$reason`.
macro_rules! assert_tls_error {
    ($error:expr, $reason:pat) => {
        let error = &$error;
        let ConnectError::Tls { source, .. } = error else {
            panic!("{error:?}")
        };
        assert_matches!(source, $reason);
        assert!(!error.is_transient() && error.may_be_forged());
    };
}

const CLUSTER: ClusterId = ClusterId([7; 16]);
const TIMEOUT: Duration = Duration::from_secs(20);
const LOCALHOST: &str = "127.0.0.1";

/// A certificate authority with a temporary directory for the keys that it issues.
struct TestCa {
    dir: tempfile::TempDir,
    authority: Authority,
}

impl TestCa {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::init(dir.path(), 100, false).unwrap();
        Self { dir, authority }
    }

    fn issue(&self, name: &str, hosts: &[&str], days: u32) -> Result<Keys, CredentialsError> {
        let machine = Machine {
            name: name.to_owned(),
            hosts: hosts.iter().map(|host| (*host).to_owned()).collect(),
            days,
        };
        let dir = self.dir.path().join(name);
        self.authority.issue(&machine, &dir, true).unwrap();
        Keys::from_dir(&dir)
    }

    /// Issues credentials that are valid for `LOCALHOST`.
    fn machine(&self, name: &str) -> Credentials {
        with_keys(self.issue(name, &[LOCALHOST], 10).unwrap())
    }
}

fn with_keys(keys: Keys) -> Credentials {
    Credentials {
        keys: Some(keys),
        ..Credentials::default()
    }
}

/// Binds a TCP listener on an ephemeral port.
fn listen() -> (TcpListener, Address) {
    let listener = TcpListener::bind((LOCALHOST, 0)).unwrap();
    let address = listener.local_addr().unwrap().into();
    (listener, address)
}

/// Starts TLS with `keys` as the client on `connection`.
fn start_client(connection: &mut Connection, keys: &Keys) {
    let session = Session::client(keys, LOCALHOST).unwrap();
    connection.start_tls(session).unwrap();
    connection.flush().unwrap();
}

/// Waits for the client's first bytes, and starts TLS with `keys` as the server on `connection`.
fn start_server(connection: &mut Connection, keys: &Keys) {
    while connection.peer_starts_tls().is_none() {
        connection.wait(TIMEOUT).unwrap();
        connection.receive().unwrap();
    }
    let session = Session::server(keys).unwrap();
    connection.start_tls(session).unwrap();
}

fn connection(stream: TcpStream, max_frame_bytes: usize) -> Connection {
    Connection::new(Stream::Tcp(stream), max_frame_bytes).unwrap()
}

/// Clones the connection's socket, for I/O that bypasses TLS.
fn raw_socket(connection: &Connection) -> TcpStream {
    let stream = TcpStream::from(connection.as_fd().try_clone_to_owned().unwrap());
    stream.set_nonblocking(false).unwrap();
    stream
}

/// Returns both ends of a connection that has completed the TLS handshake.
pub(crate) fn pair(max_frame_bytes: usize) -> (Connection, Connection) {
    let ca = TestCa::new();
    let (listener, address) = listen();
    let client = TcpStream::connect(address.to_string()).unwrap();
    let mut a = connection(listener.accept().unwrap().0, max_frame_bytes);
    let mut b = connection(client, max_frame_bytes);
    let keys = ca.issue("both", &[LOCALHOST], 10).unwrap();
    start_client(&mut b, &keys);
    start_server(&mut a, &keys);
    while a.channel_binding().is_err() || b.channel_binding().is_err() {
        for side in [&mut a, &mut b] {
            side.flush().unwrap();
            side.receive().unwrap();
        }
    }
    assert_eq!(a.channel_binding().unwrap(), b.channel_binding().unwrap());
    (a, b)
}

/// Spawns a thread that runs the server handshake for one connection and returns its result.
fn serve(credentials: Credentials) -> (Address, JoinHandle<Result<Progress, NetError>>) {
    let (listener, address) = listen();
    let thread = std::thread::spawn(move || {
        let mut connection = connection(listener.accept().unwrap().0, HANDSHAKE_BYTES_MAX);
        let mut handshake = ServerHandshake::new(CLUSTER, credentials);
        let result = loop {
            let received = connection.wait(TIMEOUT).and_then(|()| connection.receive());
            match handshake.advance(&mut connection) {
                Ok(Progress::Waiting) => {}
                result => break result,
            }
            let _ = connection.flush();
            if let Err(error) = received {
                break Err(error);
            }
        };
        connection.close_gracefully(TIMEOUT);
        result
    });
    (address, thread)
}

fn connect_as(address: &Address, credentials: &Credentials) -> Result<Connection, ConnectError> {
    connect(address, &client(credentials)).map(|(connection, _)| connection)
}

/// Runs a handshake, and returns the client's and the server's result.
fn run_handshake(
    server: Credentials,
    client: &Credentials,
) -> (Result<(), ConnectError>, Result<Progress, NetError>) {
    let (address, thread) = serve(server);
    let client_result = connect_as(&address, client);
    let client_result = client_result.map(|connection| assert!(!connection.uses_shm()));
    (client_result, thread.join().unwrap())
}

#[test]
fn a_handshake_selects_the_fast_algorithms_without_a_retry() {
    let (server, _client) = pair(1024);
    let session = &server.tls().unwrap().session;
    assert_eq!(session.handshake_kind(), Some(rustls::HandshakeKind::Full));
    let group = session.negotiated_key_exchange_group().unwrap().name();
    assert_eq!(group, rustls::NamedGroup::X25519);
    let suite = session.negotiated_cipher_suite().unwrap().suite();
    assert_eq!(suite, rustls::CipherSuite::TLS13_AES_128_GCM_SHA256);
}

#[test]
fn peers_of_one_ca_connect_with_or_without_a_secret() {
    let ca = TestCa::new();
    let (mut server, mut client) = (ca.machine("server"), ca.machine("client"));
    assert_accepted(server.clone(), &client);
    let secret = Secret::new("a secret of good length").unwrap();
    server.secret = Some(secret.clone());
    let (client_result, served) = run_handshake(server.clone(), &client);
    assert_eq!(rejection(&client_result), Rejection::BadSecret);
    assert_eq!(served.unwrap(), Progress::Rejected(Rejection::BadSecret));
    client.secret = Some(secret);
    assert_accepted(server, &client);
}

#[track_caller]
fn assert_accepted(server: Credentials, client: &Credentials) {
    let (client_result, served) = run_handshake(server, client);
    client_result.unwrap();
    assert_eq!(served.unwrap(), Progress::Accepted);
}

#[test]
fn certificate_without_hosts_is_valid_only_for_clients() {
    let ca = TestCa::new();
    let operator = with_keys(ca.issue("operator", &[], 10).unwrap());
    assert_accepted(ca.machine("server"), &operator);
    // A client rejects a server that presents this certificate without hosts.
    let (client_result, served) = run_handshake(operator, &ca.machine("client"));
    let error = client_result.unwrap_err();
    assert_tls_error!(error, TlsError::BadCertificate(_));
    assert!(error.to_string().contains("--host"), "{error}");
    assert!(served.is_err());
}

#[test]
fn client_of_another_ca_is_rejected_with_a_reason() {
    let (our_ca, other_ca) = (TestCa::new(), TestCa::new());
    // The client trusts both CAs, so that the rejection has to come from the server.
    let path = other_ca.dir.path().join("client");
    other_ca.issue("client", &[LOCALHOST], 10).unwrap();
    let read = |ca: &TestCa| std::fs::read(ca.dir.path().join("authority.pem")).unwrap();
    let both = [read(&our_ca), read(&other_ca)];
    std::fs::write(path.join("authority.pem"), both.concat()).unwrap();
    let client = with_keys(Keys::from_dir(&path).unwrap());
    let (client_result, served) = run_handshake(our_ca.machine("server"), &client);
    let error = client_result.unwrap_err();
    assert_tls_error!(error, TlsError::CertificateRejected(_));
    assert_matches!(served, Err(NetError::Tls(TlsError::UnknownAuthority)));
}

#[test]
fn client_rejects_server_with_wrong_ca_or_name() {
    let (our_ca, other_ca) = (TestCa::new(), TestCa::new());
    let (client_result, _) = run_handshake(other_ca.machine("server"), &our_ca.machine("client"));
    assert_tls_error!(client_result.unwrap_err(), TlsError::UnknownAuthority);
    // One machine's keys cannot be used to impersonate another.
    let stolen = with_keys(our_ca.issue("other", &["10.9.9.9"], 10).unwrap());
    let (client_result, served) = run_handshake(stolen, &our_ca.machine("client"));
    let error = client_result.unwrap_err();
    assert_tls_error!(error, TlsError::BadCertificate(_));
    let text = error.to_string();
    assert!(text.contains("10.9.9.9"), "{text}");
    assert!(text.contains(LOCALHOST), "{text}");
    assert!(served.is_err());
}

#[test]
fn expired_certificate_is_rejected() {
    let ca = TestCa::new();
    // A certificate for zero days is valid until the current second ends. Load it before then.
    let old = loop {
        if let Ok(keys) = ca.issue("old", &[LOCALHOST], 0) {
            break with_keys(keys);
        }
    };
    let expiry_error = loop {
        match Keys::from_dir(&ca.dir.path().join("old")) {
            Ok(_) => std::thread::sleep(Duration::from_millis(50)),
            Err(error) => break error,
        }
    };
    let text = expiry_error.to_string();
    assert!(text.contains("expired 0 days ago"), "{text}");
    assert!(text.contains("plurix cluster keys issue"), "{text}");
    let (client_result, served) = run_handshake(old.clone(), &ca.machine("client"));
    assert_tls_error!(client_result.unwrap_err(), TlsError::Expired);
    assert!(served.is_err());
    let (client_result, served) = run_handshake(ca.machine("server"), &old);
    assert!(client_result.is_err());
    assert_matches!(served, Err(NetError::Tls(TlsError::Expired)));
}

#[test]
fn tls_and_plaintext_mismatch_is_reported_on_both_sides() {
    let ca = TestCa::new();
    let (machine, plain) = (ca.machine("machine"), Credentials::default());
    for (server, client, expected) in [
        (machine.clone(), plain.clone(), Rejection::TlsRequired),
        (plain, machine, Rejection::TlsUnavailable),
    ] {
        let (client_result, served) = run_handshake(server, &client);
        assert_eq!(rejection(&client_result), expected);
        assert!(client_result.unwrap_err().to_string().contains("--keys"));
        assert_eq!(served.unwrap(), Progress::Rejected(expected));
    }
}

#[test]
fn remote_connection_requires_keys_or_explicit_opt_out() {
    // An unroutable address reserved for documentation (RFC 5737).
    let remote = "192.0.2.1:7700".parse().unwrap();
    let error = connect_as(&remote, &Credentials::default()).unwrap_err();
    assert!(matches!(error, ConnectError::KeysNeeded(_)) && !error.is_transient());
    let insecure = Credentials {
        insecure_plain: true,
        ..Credentials::default()
    };
    assert!(insecure.allows_plaintext([192, 0, 2, 1].into()));
}

/// Spawns a man-in-the-middle proxy for `server`. `tamper` receives the client's and the server's
/// socket.
fn spawn_proxy(
    server: &Address,
    tamper: impl FnOnce(TcpStream, TcpStream) + Send + 'static,
) -> (Address, JoinHandle<()>) {
    let (listener, address) = listen();
    let server = server.to_string();
    let thread = std::thread::spawn(move || {
        let client = listener.accept().unwrap().0;
        tamper(client, TcpStream::connect(server).unwrap());
    });
    (address, thread)
}

/// Forwards data from `from` to `to`, modified by `change`, until EOF. Then shuts down both
/// sockets.
fn forward(mut from: TcpStream, mut to: TcpStream, mut change: impl FnMut(&mut Vec<u8>)) {
    let mut part = [0; 4096];
    while let Ok(count @ 1..) = from.read(&mut part) {
        let mut bytes = part[..count].to_vec();
        change(&mut bytes);
        if to.write_all(&bytes).is_err() {
            break;
        }
    }
    let _ = to.shutdown(Shutdown::Both);
    let _ = from.shutdown(Shutdown::Both);
}

/// Forwards data in both directions.
fn relay(
    client: &TcpStream,
    server: &TcpStream,
    from_client: impl FnMut(&mut Vec<u8>) + Send + 'static,
    from_server: impl FnMut(&mut Vec<u8>) + Send + 'static,
) {
    let copy = |stream: &TcpStream| stream.try_clone().unwrap();
    let (from, to) = (copy(client), copy(server));
    let other = std::thread::spawn(move || forward(from, to, from_client));
    forward(copy(server), copy(client), from_server);
    other.join().unwrap();
}

#[test]
fn bit_flips_fail_the_handshake() {
    let ca = TestCa::new();
    let (server, client) = (ca.machine("server"), ca.machine("client"));
    // The offsets hit the hello header, its random value, the key share and the encrypted records,
    // in both directions.
    for (at, from_server) in [
        (5, false),
        (20, false),
        (120, false),
        (20, true),
        (100, true),
        (400, true),
    ] {
        let (address, served) = serve(server.clone());
        let (address, proxy) = spawn_proxy(&address, move |client, server| {
            let flip = |wanted: bool| {
                let mut seen = 0;
                move |bytes: &mut Vec<u8>| {
                    if wanted && (seen..seen + bytes.len()).contains(&at) {
                        bytes[at - seen] ^= 1;
                    }
                    seen += bytes.len();
                }
            };
            relay(&client, &server, flip(!from_server), flip(from_server));
        });
        let error = connect_as(&address, &client).unwrap_err();
        use ConnectError::{Rejected, Tls};
        let is_clear = matches!(error, Tls { .. } | Rejected { .. });
        assert!(is_clear, "{at} {from_server}: {error:?}");
        assert!(!matches!(served.join().unwrap(), Ok(Progress::Accepted)));
        proxy.join().unwrap();
    }
}

#[test]
fn replayed_session_is_rejected() {
    let ca = TestCa::new();
    let (server, client) = (ca.machine("server"), ca.machine("client"));
    let (address, served) = serve(server.clone());
    let (record, recorded) = std::sync::mpsc::channel();
    let (address, proxy) = spawn_proxy(&address, move |client, server| {
        let recorder = move |bytes: &mut Vec<u8>| record.send(bytes.clone()).unwrap();
        relay(&client, &server, recorder, |_| {});
    });
    drop(connect_as(&address, &client).unwrap());
    assert!(matches!(served.join().unwrap(), Ok(Progress::Accepted)));
    proxy.join().unwrap();
    // An attacker without keys replays the recorded bytes to the same server.
    let (address, served) = serve(server);
    let mut replay = TcpStream::connect(address.to_string()).unwrap();
    for bytes in recorded {
        if replay.write_all(&bytes).is_err() {
            break;
        }
    }
    let _ = replay.read_to_end(&mut Vec::new());
    drop(replay);
    let served = served.join().unwrap();
    assert_matches!(served, Err(NetError::Tls(TlsError::Tampered)));
}

#[test]
fn duplicated_record_fails_the_connection() {
    let (mut from, mut to) = pair(1 << 20);
    // Capture the record of one message, and inject it again on the raw socket.
    let spy = raw_socket(&to);
    from.queue(&TestMessage("pay 100")).unwrap();
    from.flush().unwrap();
    let mut seen = [0; 1000];
    let count = loop {
        match spy.peek(&mut seen) {
            Ok(count) if count > 0 => break count,
            Ok(_) => panic!("closed"),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => panic!("{error}"),
        }
    };
    let mut raw = raw_socket(&from);
    raw.write_all(&seen[..count]).unwrap();
    let mut messages = Vec::new();
    let error = loop {
        to.wait(TIMEOUT).unwrap();
        let received = to.receive();
        while let Ok(Some(TestMessage(text))) = to.next::<TestMessage<String>>() {
            messages.push(text);
        }
        if let Err(error) = received {
            break error;
        }
    };
    assert_matches!(error, NetError::Tls(TlsError::Tampered));
    assert!(messages.len() <= 1, "{messages:?}");
}

#[test]
fn client_never_downgrades_to_plaintext() {
    let ca = TestCa::new();
    let client = ca.machine("client");
    // An attacker could send a plaintext server hello, to make the client continue without TLS.
    let (listener, address) = listen();
    let fake = std::thread::spawn(move || {
        let mut connection = connection(listener.accept().unwrap().0, HANDSHAKE_BYTES_MAX);
        let hello = ServerFrame::Hello {
            version: plurix_wire::handshake::VERSION,
            cluster: CLUSTER,
            nonce: [1; 16],
            proof: None,
        };
        connection.wait(TIMEOUT).unwrap();
        connection.queue(&hello).unwrap();
        connection.close_gracefully(TIMEOUT);
    });
    let error = connect_as(&address, &client).unwrap_err();
    assert_tls_error!(error, TlsError::NotTls);
    fake.join().unwrap();
}

/// An attacker with a trusted certificate relays the handshake to the real server. The channel
/// binding in the secret's proof reveals that there are two connections.
#[test]
fn secret_proof_cannot_be_relayed_to_another_connection() {
    let ca = TestCa::new();
    let secret = Some(Secret::new("a secret of good length").unwrap());
    let with_secret = |name| Credentials {
        secret: secret.clone(),
        ..ca.machine(name)
    };
    let (address, served) = serve(with_secret("server"));
    let attacker_keys = ca.issue("thief", &[LOCALHOST], 10).unwrap();
    let (address, proxy) = spawn_proxy(&address, move |client, server| {
        let mut client = connection(client, HANDSHAKE_BYTES_MAX);
        let mut server = connection(server, HANDSHAKE_BYTES_MAX);
        start_client(&mut server, &attacker_keys);
        start_server(&mut client, &attacker_keys);
        let hello: ClientHello = next_message(&mut client, &mut server).unwrap();
        server.queue(&hello).unwrap();
        let answer: ServerFrame = next_message(&mut server, &mut client).unwrap();
        client.queue(&answer).unwrap();
        let proof: Option<ClientProof> = next_message(&mut client, &mut server);
        assert!(proof.is_none(), "the client sent its proof to a relay");
    });
    let result = connect_as(&address, &with_secret("client"));
    assert_eq!(rejection(&result), Rejection::BadSecret);
    proxy.join().unwrap();
    assert!(!matches!(served.join().unwrap(), Ok(Progress::Accepted)));
}

/// Drives both connections until `from` yields a message. Returns `None` if either fails.
fn next_message<M: plurix_wire::frame::Message + serde::de::DeserializeOwned>(
    from: &mut Connection,
    other: &mut Connection,
) -> Option<M> {
    loop {
        other.flush().ok()?;
        from.flush().ok()?;
        if let Some(message) = from.next().unwrap() {
            return Some(message);
        }
        other.receive().ok()?;
        from.receive().ok()?;
    }
}

#[test]
fn truncated_connection_is_reported_as_closed() {
    let (from, mut to) = pair(1000);
    // Close in the middle of a record, without `close_notify`.
    let mut raw = raw_socket(&from);
    raw.write_all(&[23, 3, 3, 1, 0, 42]).unwrap();
    drop((raw, from));
    let error = loop {
        to.wait(TIMEOUT).unwrap();
        if let Err(error) = to.receive() {
            break error;
        }
    };
    assert_matches!(error, NetError::Closed);
}

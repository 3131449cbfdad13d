//! Tests of which handshakes are accepted or rejected, and of the result on each side.

use super::*;
use crate::Secret;
use crate::connection::tests::{TestMessage, unix_pair};

const CLUSTER: ClusterId = ClusterId([7; 16]);

/// Returns a client that requests shared memory and accepts a server of any cluster.
pub(crate) fn client(credentials: &Credentials) -> Client<'_> {
    Client {
        credentials,
        cluster: None,
        shm_transport: true,
        timeout: Duration::from_secs(20),
    }
}

/// Returns the reason for which a handshake was rejected. Panics on any other result.
#[track_caller]
pub(crate) fn rejection<T: std::fmt::Debug>(result: &Result<T, ConnectError>) -> Rejection {
    match result {
        Err(ConnectError::Rejected { reason, .. }) => *reason,
        other => panic!("{other:?}"),
    }
}

/// Runs the client side of a handshake on `connection`.
fn run_client(connection: Connection, client: &Client<'_>) -> Result<Connected, ConnectError> {
    let (address, kind) = (Address::Unix("pair".into()), ClientKind::Station);
    let deadline = Instant::now() + client.timeout;
    client_handshake(connection, &address, client, kind, deadline)
}

/// Runs a handshake over a socket pair. Returns the client's result, the server's result and the
/// server's connection.
fn handshake(
    server_secret: Option<&str>,
    client_secret: Option<&str>,
    wanted: Option<ClusterId>,
) -> (Result<Connected, ConnectError>, Progress, Connection) {
    let secret = |text: Option<&str>| {
        let secret = text.map(|text| Secret::new(text).unwrap());
        Credentials::from(secret.as_ref())
    };
    let (mut server_end, client_end) = unix_pair(HANDSHAKE_BYTES_MAX);
    let credentials = secret(client_secret);
    let client = std::thread::spawn(move || {
        let mut client = client(&credentials);
        client.cluster = wanted;
        run_client(client_end, &client)
    });
    let mut server = ServerHandshake::new(CLUSTER, secret(server_secret));
    let progress = loop {
        server_end.wait(Duration::from_secs(10)).unwrap();
        if server_end.receive().is_err() {
            break Progress::Waiting;
        }
        let progress = server.advance(&mut server_end).unwrap();
        server_end.flush().unwrap();
        if progress != Progress::Waiting {
            break progress;
        }
    };
    (client.join().unwrap(), progress, server_end)
}

const SECRET: &str = "a secret of good length";
const WRONG_SECRET: &str = "a different secret that is wrong";

#[test]
fn both_sides_must_have_the_same_secret_or_none() {
    for (server_secret, client_secret, expected) in [
        (None, None, Progress::Accepted),
        (Some(SECRET), Some(SECRET), Progress::Accepted),
        (Some(SECRET), None, Progress::Rejected(Rejection::BadSecret)),
        // The client gives up before it sends a proof to a server that lacks the secret.
        (None, Some(SECRET), Progress::Waiting),
        (Some(WRONG_SECRET), Some(SECRET), Progress::Waiting),
    ] {
        let (client, server, _) = handshake(server_secret, client_secret, Some(CLUSTER));
        assert_eq!(server, expected);
        match expected {
            Progress::Accepted => assert_eq!(client.unwrap().cluster, CLUSTER),
            _ => assert_eq!(rejection(&client), Rejection::BadSecret),
        }
    }
}

#[test]
fn local_connection_switches_to_shared_memory() {
    let (client, _, mut server) = handshake(None, None, None);
    let mut client = client.unwrap().connection;
    assert!(client.uses_shm() && server.uses_shm());
    client.queue(&TestMessage("there")).unwrap();
    server.queue(&TestMessage("back")).unwrap();
    assert!(client.flush().unwrap() && server.flush().unwrap());
    assert!(client.poll_input().unwrap() && server.poll_input().unwrap());
    let receive = |connection: &mut Connection| connection.next::<TestMessage<String>>().unwrap();
    assert_eq!(receive(&mut server), Some(TestMessage("there".to_owned())));
    assert_eq!(receive(&mut client), Some(TestMessage("back".to_owned())));
}

#[test]
fn wrong_cluster_rejection_names_the_server_cluster() {
    let (client, ..) = handshake(None, None, Some(ClusterId([9; 16])));
    assert_eq!(rejection(&client), Rejection::WrongCluster(CLUSTER));
}

#[test]
fn client_rejects_server_with_another_protocol() {
    let (mut server_end, client_end) = unix_pair(HANDSHAKE_BYTES_MAX);
    let reply = TestMessage("HTTP/1.1 400 Bad Request");
    server_end.send(&reply).unwrap();
    let result = run_client(client_end, &client(&Credentials::default()));
    assert_eq!(rejection(&result), Rejection::NotPlurix);
    assert!(!result.unwrap_err().is_transient());
}

#[test]
fn server_rejects_other_protocols_and_versions() {
    let version = |client_version| Rejection::Version {
        expected: VERSION,
        offered: client_version,
    };
    for (magic, client_version, more, expected) in [
        (*b"HTTP/1.1", VERSION, "", Rejection::NotPlurix),
        (MAGIC, VERSION, "", Rejection::NotPlurix),
        (MAGIC, 99, "", version(99)),
        (MAGIC, 99, "fields of a later version", version(99)),
    ] {
        let (mut server_end, mut client_end) = unix_pair(HANDSHAKE_BYTES_MAX);
        let hello = TestMessage((magic, client_version, more));
        client_end.send(&hello).unwrap();
        server_end.receive().unwrap();
        let mut server = ServerHandshake::new(CLUSTER, Credentials::default());
        let progress = server.advance(&mut server_end).unwrap();
        assert_eq!(progress, Progress::Rejected(expected));
    }
}

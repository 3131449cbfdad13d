//! Tests of which handshakes are accepted or rejected, and of the result on each side.

use std::os::unix::net::UnixStream;

use super::*;
use crate::Secret;
use crate::connection::tests::TestMessage;

const CLUSTER: ClusterId = ClusterId([7; 16]);

fn pair() -> (Connection, Connection) {
    let (a, b) = UnixStream::pair().unwrap();
    let connection = |stream| Connection::new(Stream::Unix(stream), HANDSHAKE_BYTES_MAX).unwrap();
    (connection(a), connection(b))
}

fn client(credentials: &Credentials, cluster: Option<ClusterId>) -> Client<'_> {
    Client {
        credentials,
        cluster,
        shm_transport: true,
        timeout: Duration::from_secs(10),
        read_only: false,
    }
}

/// Runs a handshake over a socket pair. Returns the client's result, the server's result and the
/// server's connection.
fn run_handshake(
    server_secret: Option<&str>,
    client_secret: Option<&str>,
    wanted: Option<ClusterId>,
) -> (
    Result<(Connection, ClusterId), ConnectError>,
    Progress,
    Connection,
) {
    let secret = |text: Option<&str>| {
        let secret = text.map(|text| Secret::new(text).unwrap());
        Credentials::from(secret.as_ref())
    };
    let (mut server_end, client_end) = pair();
    let credentials = secret(client_secret);
    let client = std::thread::spawn(move || {
        let address = Address::Unix("pair".into());
        let client = client(&credentials, wanted);
        let deadline = Instant::now() + client.timeout;
        let result = client_handshake(client_end, &address, &client, ClientKind::Station, deadline);
        result.map(|connected| (connected.connection, connected.cluster))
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

fn handshake(
    server_secret: Option<&str>,
    client_secret: Option<&str>,
    wanted: Option<ClusterId>,
) -> (Result<ClusterId, ConnectError>, Progress) {
    let (client, progress, _) = run_handshake(server_secret, client_secret, wanted);
    (client.map(|(_, cluster)| cluster), progress)
}

const SECRET: &str = "a secret of good length";
const WRONG_SECRET: &str = "a different secret that is wrong";

#[test]
fn equal_secrets_or_none_are_accepted() {
    for secret in [None, Some(SECRET)] {
        let (client, server) = handshake(secret, secret, Some(CLUSTER));
        assert_eq!((client.unwrap(), server), (CLUSTER, Progress::Accepted));
    }
}

#[test]
fn local_connection_switches_to_shared_memory() {
    let (client, _, mut server) = run_handshake(None, None, None);
    let (mut client, _) = client.unwrap();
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
fn a_client_without_the_secret_is_rejected() {
    let (client, server) = handshake(Some(SECRET), None, None);
    assert!(matches!(
        client,
        Err(ConnectError::Rejected {
            reason: Rejection::BadSecret,
            ..
        })
    ));
    assert_eq!(server, Progress::Rejected(Rejection::BadSecret));
}

#[test]
fn client_rejects_server_without_the_secret() {
    for server_secret in [None, Some(WRONG_SECRET)] {
        let (client, server) = handshake(server_secret, Some(SECRET), None);
        assert!(matches!(
            client,
            Err(ConnectError::Rejected {
                reason: Rejection::BadSecret,
                ..
            })
        ));
        assert_eq!(server, Progress::Waiting);
    }
}

#[test]
fn wrong_cluster_rejection_names_the_server_cluster() {
    let (client, _) = handshake(None, None, Some(ClusterId([9; 16])));
    let reason = Rejection::WrongCluster(CLUSTER);
    assert!(matches!(client, Err(ConnectError::Rejected { reason: found, .. }) if found == reason));
}

#[test]
fn client_rejects_server_with_another_protocol() {
    let (mut server_end, client_end) = pair();
    server_end
        .queue(&TestMessage("HTTP/1.1 400 Bad Request"))
        .unwrap();
    server_end.flush().unwrap();
    let address = Address::Unix("pair".into());
    let deadline = Instant::now() + Duration::from_secs(10);
    let error = client_handshake(
        client_end,
        &address,
        &client(&Credentials::default(), None),
        ClientKind::Station,
        deadline,
    )
    .unwrap_err();
    assert!(!error.is_transient());
    let reason = Rejection::NotPlurix;
    assert!(matches!(error, ConnectError::Rejected { reason: found, .. } if found == reason));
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
        let (mut server_end, mut client_end) = pair();
        client_end
            .queue(&TestMessage((magic, client_version, more)))
            .unwrap();
        client_end.flush().unwrap();
        server_end.receive().unwrap();
        let mut server = ServerHandshake::new(CLUSTER, Credentials::default());
        let progress = server.advance(&mut server_end).unwrap();
        assert_eq!(progress, Progress::Rejected(expected));
    }
}

//! Administrative requests to a page server, such as status, checkpoint and shutdown. They do not
//! require joining the cluster.

use std::time::{Duration, Instant};

use plurix_net::handshake::{Client, ConnectError, connect};
use plurix_net::{Address, Credentials, LeaderLocator, MAX_TIMEOUT, NetError};
use plurix_wire::PageNumber;
pub use plurix_wire::latency_histogram::{LatencyHistogram, Percentiles};
pub use plurix_wire::message::introspection::{
    CacheLineConflicts, CheckpointTiming, Conflicts, DistributionStats, PageRangeInfo,
    ProcessStats, ProgramStats, StationConflicts, StationStats, Transfer,
};
use plurix_wire::message::introspection::{Query, QueryResponse};
use plurix_wire::message::shards::{StoreRequest, StoreResponse};
pub use plurix_wire::message::{
    CheckpointStatus, RaftRole, ServerStatus, ShardStatus, StationStatus, Status, StoreStatus,
};
use plurix_wire::message::{PageRange, ToLeader, ToStation};

use crate::error::{ErrorKind, Result};

/// Time after which a page server counts as unresponsive. It allows for the disk write that marks
/// the write-ahead log as clean at shutdown.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the status of the page server at `address`.
pub fn status(address: &Address, credentials: impl Into<Credentials>) -> Result<Status> {
    request_status(address, credentials.into(), &ToLeader::Status)
}

fn request_status(address: &Address, keys: Credentials, request: &ToLeader) -> Result<Status> {
    match send_request(address, keys, request, RESPONSE_TIMEOUT)? {
        ToStation::Status(status) => Ok(*status),
        _ => Err(unexpected_response(address)),
    }
}

/// Adds the page server at `server` to the cluster if `joins` is true, and removes it otherwise.
/// The membership change completes asynchronously; [`status`] shows its progress.
pub fn change_servers(
    address: &Address,
    credentials: impl Into<Credentials>,
    server: &Address,
    joins: bool,
) -> Result<Status> {
    let request = ToLeader::ChangeServers {
        address: server.to_string(),
        joins,
    };
    request_status(address, credentials.into(), &request)
}

/// Asks the shard store `store` of the cluster at `address` to accept no new shards and to have its
/// shards copied to other stores, until it is restarted. `store` is an address from [`status`],
/// which also shows the progress.
pub fn drain_store(
    address: &Address,
    credentials: impl Into<Credentials>,
    store: &str,
) -> Result<()> {
    let credentials = credentials.into();
    let client = Client::new(&credentials, None, RESPONSE_TIMEOUT);
    let mut connection = LeaderLocator::new(address).connect_to_store(store, &client)?;
    let address = store.parse().unwrap_or_else(|_| address.clone());
    let deadline = Instant::now() + RESPONSE_TIMEOUT;
    match connection.exchange(&StoreRequest::Drain, deadline) {
        Ok(Some(StoreResponse::Done)) => Ok(()),
        Ok(Some(_)) => Err(unexpected_response(&address)),
        Ok(None) => Err(ConnectError::TimedOut(address).into()),
        Err(source) => Err(ConnectError::HandshakeFailed { address, source }.into()),
    }
}

/// Shuts down the page server at `address` gracefully, which also stops its stations. Returns after
/// the server has marked its write-ahead log as clean.
pub fn shutdown(address: &Address, credentials: impl Into<Credentials>) -> Result<()> {
    match send_request(address, credentials, &ToLeader::Shutdown, RESPONSE_TIMEOUT)? {
        ToStation::Stopping => Ok(()),
        _ => Err(unexpected_response(address)),
    }
}

/// Takes a checkpoint of all earlier commits on the page server at `address`, and waits up to
/// `timeout` for it to reach the disk. Returns the latest existing checkpoint if nothing has been
/// committed since.
///
/// # Errors
/// [`ErrorKind::CheckpointFailed`] if the server could not take the checkpoint,
/// [`ErrorKind::Refused`] if it is shutting down, and the errors of [`status`].
pub fn checkpoint(
    address: &Address,
    credentials: impl Into<Credentials>,
    timeout: Duration,
) -> Result<CheckpointStatus> {
    match send_request(address, credentials, &ToLeader::Checkpoint, timeout)? {
        ToStation::Checkpointed(Ok(checkpoint_status)) => Ok(*checkpoint_status),
        ToStation::Checkpointed(Err(reason)) => Err(ErrorKind::CheckpointFailed(reason).into()),
        ToStation::Rejected(refusal) => Err(ErrorKind::Refused(refusal).into()),
        _ => Err(unexpected_response(address)),
    }
}

/// Returns up to `limit` cache lines that caused transaction conflicts, the most contended first.
/// If `reset` is set, the page server at `address` also resets its conflict counters.
pub fn conflicts(
    address: &Address,
    credentials: impl Into<Credentials>,
    limit: u32,
    reset: bool,
) -> Result<Conflicts> {
    let query = Query::Conflicts { limit, reset };
    match send_query(address, credentials.into(), query)? {
        QueryResponse::Conflicts(conflicts) => Ok(conflicts),
        _ => Err(unexpected_response(address)),
    }
}

/// Returns the stations that cache the given pages, and the commit that last wrote them. Each range
/// is a pair of first page and page count. One request may cover up to 4096 ranges and a million
/// pages.
pub fn page_holders(
    address: &Address,
    credentials: impl Into<Credentials>,
    ranges: &[(u32, u32)],
) -> Result<Vec<PageRangeInfo>> {
    let range = |&(first, count): &(u32, u32)| PageRange::new(PageNumber(first), count);
    let query = Query::Pages(ranges.iter().map(range).collect());
    match send_query(address, credentials.into(), query)? {
        QueryResponse::Pages(ranges) => Ok(ranges),
        _ => Err(unexpected_response(address)),
    }
}

fn send_query(address: &Address, keys: Credentials, query: Query) -> Result<QueryResponse> {
    match send_request(address, keys, &ToLeader::Query(query), RESPONSE_TIMEOUT)? {
        ToStation::QueryResponse(response) => Ok(*response),
        _ => Err(unexpected_response(address)),
    }
}

fn send_request(
    address: &Address,
    credentials: impl Into<Credentials>,
    message: &ToLeader,
    timeout: Duration,
) -> Result<ToStation> {
    let credentials = credentials.into();
    let client = Client::new(&credentials, None, RESPONSE_TIMEOUT);
    let (mut connection, _) = connect(address, &client)?;
    // The timeout starts now, so that the time spent finding the leader does not count.
    let deadline = Instant::now() + timeout.min(MAX_TIMEOUT);
    let keepalive = connection.detect_host_failure(RESPONSE_TIMEOUT);
    let keepalive = keepalive.map_err(NetError::Io);
    let response = keepalive.and_then(|()| connection.exchange(message, deadline));
    let response = response.map_err(|source| {
        let address = address.clone();
        ConnectError::HandshakeFailed { address, source }
    })?;
    Ok(response.ok_or_else(|| ConnectError::TimedOut(address.clone()))?)
}

fn unexpected_response(address: &Address) -> crate::Error {
    let invalid = plurix_wire::Error::Invalid("unexpected response to the request");
    let (address, source) = (address.clone(), NetError::Wire(invalid));
    ConnectError::HandshakeFailed { address, source }.into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Cluster;
    use crate::test_support::{assert_error, run, stations};

    #[test]
    fn status_lists_connected_stations() {
        let ([station, _], cluster) = &mut stations();
        run(station, |tx| tx.alloc(7u64));
        let status = status(cluster.address(), None).unwrap();
        assert_eq!(status.stations.len(), 2);
        assert!(status.stations.iter().all(|station| station.connected));
        assert!(status.commit > 0 && status.commits >= status.stations[0].commits);
    }

    #[test]
    fn status_includes_statistics_reported_by_stations() {
        let ([station], cluster) = &mut stations();
        let counter = run(station, |tx| tx.alloc(0u64));
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        let (station, numbers) = loop {
            run(station, |tx| tx.get_mut(counter).map(|count| *count += 1));
            let status = status(cluster.address(), None).unwrap();
            let [station] = status.stations.try_into().unwrap();
            match station.stats.clone() {
                Some(numbers) if numbers.commits > 1 => break (station, numbers),
                _ => assert!(Instant::now() < deadline, "no station statistics reported"),
            }
            std::thread::sleep(Duration::from_millis(20));
        };
        assert!(station.bytes_in > 0 && station.bytes_out > 0);
        assert!(["ring", "unix"].contains(&station.transport.as_str()));
        assert!(station.fetches >= numbers.misses && numbers.misses > 0);
        assert_eq!(numbers.commits, numbers.commit_latency.count());
        assert_eq!(numbers.misses, numbers.miss_latency.count());
        assert_eq!(numbers.cache_bytes, numbers.cache_pages * 4096);
        let ended = numbers.commits + numbers.reads + numbers.restarts;
        assert!(matches!(numbers.attempts - ended, 0 | 1), "{numbers:?}");
    }

    #[test]
    fn conflict_report_shows_bytes_written_by_each_station() {
        let ([first, second], cluster) = &mut stations();
        let address = cluster.address().clone();
        let pair = run(first, |tx| tx.alloc_slice_from(&[0u64, 0]));
        second.latest().unwrap();
        let mut attempts = 0;
        run(second, |tx| {
            attempts += 1;
            tx.get_mut(pair)?[1] = u64::MAX;
            if attempts == 1 {
                run(first, |tx| tx.get_mut(pair).map(|pair| pair[0] = u64::MAX));
            }
            Ok(())
        });
        assert_eq!(attempts, 2);
        let found = conflicts(&address, None, 10, true).unwrap();
        assert_eq!(found.rejected, 1);
        let [line] = found.cache_lines.as_slice() else {
            panic!("{found:?}")
        };
        let at = u64::from(line.page.0) * 4096 + u64::from(line.cache_line) * 64;
        assert_eq!(at, pair.offset() & !63);
        assert_eq!((line.count, line.error), (1, 0));
        assert!(!line.has_more_stations);
        let by = |number| *line.stations.iter().find(|s| s.station == number).unwrap();
        let shift = pair.offset() % 64;
        let (refused, wrote) = (by(second.number()), by(first.number()));
        assert_eq!((refused.rejected, refused.caused), (1, 0));
        assert_eq!((wrote.rejected, wrote.caused), (0, 1));
        assert_eq!(wrote.bytes, 0xff << shift);
        assert_eq!(refused.bytes, 0xff << (shift + 8));
        assert_eq!(conflicts(&address, None, 10, false).unwrap().rejected, 0);
    }

    #[test]
    fn page_holders_are_reported_and_oversized_query_fails() {
        let ([station, _], cluster) = &mut stations();
        let address = cluster.address().clone();
        let value = run(station, |tx| tx.alloc(7u64));
        let page = (value.offset() / 4096) as u32;
        let found = page_holders(&address, None, &[(page, 1), (page + 1000, 2)]).unwrap();
        assert_eq!(found[0].holders, [station.incarnation()]);
        assert_eq!(found[0].held_pages, 1);
        assert!(found[0].version > 0);
        assert_eq!(found[1], PageRangeInfo::default());
        assert!(page_holders(&address, None, &[(0, u32::MAX)]).is_err());
    }

    #[test]
    fn checkpoint_includes_all_earlier_commits() {
        let ([station], cluster) = &mut stations();
        let take_checkpoint = || checkpoint(cluster.address(), None, RESPONSE_TIMEOUT).unwrap();
        let mut numbers = Vec::new();
        for _ in 0..3 {
            run(station, |tx| tx.alloc(7u64));
            let commit = status(cluster.address(), None).unwrap().commit;
            let taken = take_checkpoint();
            assert_eq!(taken.commit, commit);
            assert!(taken.pages >= taken.changed && taken.changed > 0);
            // Without new commits, the same checkpoint is returned.
            assert_eq!(take_checkpoint(), taken);
            numbers.push(taken.id);
        }
        assert!(numbers.is_sorted_by(|a, b| a < b), "{numbers:?}");
    }

    #[test]
    fn connect_fails_after_shutdown() {
        let cluster = Cluster::local(0).unwrap();
        let address = cluster.address().clone();
        shutdown(&address, None).unwrap();
        cluster.stop().unwrap();
        assert_error!(status(&address, None), ErrorKind::Connect(_));
    }
}

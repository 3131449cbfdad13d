//! Tests of the launcher's view of its hosts, with injected link events instead of remote shells.

use super::*;
use crate::job::Server;

/// Returns the connections of a running job with a voter on each of three hosts.
fn three_voters() -> Connections {
    let ssh = Some("false".to_owned());
    let hosts = Hosts::of_running_job(&["a", "b", "c"], ssh).unwrap();
    let mut job = Job::new(1, hosts.names.clone(), Default::default());
    let voter = |host: usize| Server::new(host as u32 + 1, host, host, String::new());
    job.servers = (0..3).map(voter).collect();
    let mut remote = Connections::new(hosts, None, Duration::ZERO).unwrap();
    remote.job = Some(job);
    for index in 0..3 {
        greet(&mut remote, index, None);
    }
    remote
}

/// Simulates a new link to host number `index`, and returns the requests that its agent receives.
fn greet(remote: &mut Connections, index: usize, running_job: Option<Job>) -> Vec<Request> {
    let (sender, requests) = channel::<Request>();
    let opened = LinkEvent::Opened(sink(&sender, |it| it));
    let hello = LinkEvent::Reply(Reply::Hello(running_job.map(Box::new)));
    for event in [opened, hello] {
        remote.handle(index, Instant::now(), event).unwrap();
    }
    requests.try_iter().collect()
}

fn fail(remote: &mut Connections, index: usize) -> Result<()> {
    let failed = Reply::Failed(Failure::Error("the disk is broken".to_owned()));
    remote.handle(index, Instant::now(), LinkEvent::Reply(failed))
}

fn change_layout(remote: &mut Connections) {
    let mut job = remote.job.clone().unwrap();
    job.revision += 1;
    remote.adopt_layout(job.layout());
}

#[test]
fn a_failed_host_is_used_again_only_after_add_host_has_started_it() {
    let mut remote = three_voters();
    fail(&mut remote, 0).unwrap();
    change_layout(&mut remote);
    assert!(greet(&mut remote, 0, None).is_empty());
    assert_eq!(remote.hosts[0].state, State::Excluded);

    change_layout(&mut remote);
    let job = remote.job.clone();
    let requests = greet(&mut remote, 0, job);
    assert!(matches!(requests[..], [Request::Start { .. }]));
    assert_eq!(remote.hosts[0].state, State::Up);
}

#[test]
fn a_failed_host_does_not_count_towards_the_quorum_after_a_layout_change() {
    let mut remote = three_voters();
    fail(&mut remote, 0).unwrap();
    change_layout(&mut remote);
    assert!(fail(&mut remote, 1).is_err());
}

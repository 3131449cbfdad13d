//! Loading pages: the choice of a holder, and failures of the holders.

use plurix_protocol::Time;
use plurix_protocol::team::CheckpointCommand::{Close, Connect, Loaded, SendToStore, Unavailable};
use plurix_protocol::team::{CheckpointClient, CheckpointCommand, CheckpointRequest, LinkId};
use plurix_wire::message::PageRange;
use plurix_wire::message::shards::{StoreRequest, StoreResponse};
use plurix_wire::message::team_checkpoint::{TeamCheckpointError, TeamCheckpointRequest};

use super::{
    BASE, LINKS, TEAM, TIMEOUT, connected, drain, load, located, pages, range, receive, reconnect,
    settings, shard,
};

const LOCATE: CheckpointCommand = CheckpointCommand::Send(TeamCheckpointRequest::Locate {
    team: TEAM,
    checkpoint: BASE,
});

fn read(link: LinkId, first: u32, count: u32) -> CheckpointCommand {
    SendToStore(link, StoreRequest::Read(shard(), vec![range(first, count)]))
}

#[test]
fn pages_are_read_from_the_own_host_or_else_from_all_holders() {
    // The load needs two reads, each of which gets its own connection.
    for (stores, expected) in [("ba", "aa"), ("bc", "bc")] {
        let mut client = connected(settings());
        client.submit(load(8, 294));
        assert_eq!(drain(&mut client), [LOCATE]);
        assert_eq!(reconnect(&mut client), [LOCATE]);
        receive(&mut client, located(stores, false));
        let (mut used, mut zeros, mut stored) = (String::new(), Vec::new(), Vec::new());
        for command in drain(&mut client) {
            match command {
                Connect(_, address, _) => used += &address,
                Loaded(pages) => zeros.push(pages),
                SendToStore(_, StoreRequest::Read(_, ranges)) => {
                    stored.extend(ranges.iter().flat_map(|it| it.pages()));
                }
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(used, expected);
        assert_eq!(zeros, [pages(8, 2), pages(300, 2)]);
        assert_eq!(PageRange::coalesce(stored), [range(10, 290)]);
    }
}

#[test]
fn a_small_load_does_not_queue_behind_a_large_one() {
    let mut client = connected(settings());
    client.submit(load(10, 200));
    receive(&mut client, located("a", true));
    assert_eq!(drain(&mut client).pop(), Some(read(LINKS[0], 10, 200)));
    client.submit(load(250, 2));
    assert_eq!(drain(&mut client).pop(), Some(read(LINKS[1], 250, 2)));
}

#[test]
fn ranges_that_are_requested_together_share_a_read() {
    let mut client = connected(settings());
    client.submit(load(10, 1));
    receive(&mut client, located("a", true));
    drain(&mut client);

    let (checkpoint, ranges) = (BASE, vec![range(8, 4), range(20, 1), range(299, 2)]);
    client.submit(CheckpointRequest::Load { checkpoint, ranges });
    let stored = vec![range(10, 2), range(20, 1), range(299, 1)];
    let read = SendToStore(LINKS[0], StoreRequest::Read(shard(), stored));
    let zeros = [pages(8, 2), pages(300, 1)].map(Loaded);
    assert_eq!(drain(&mut client), [&zeros[..], &[read]].concat());
}

#[test]
fn failed_read_is_repeated_with_another_holder() {
    let faults: [fn(&mut CheckpointClient); 4] = [
        |client| client.on_store_closed(LINKS[0], "reset"),
        |client| client.handle_store(LINKS[0], StoreResponse::Failed("corrupt".to_owned())),
        |client| client.handle_store(LINKS[0], StoreResponse::Pages(vec![pages(11, 2)])),
        |client| {
            client.tick(Time(0));
            client.tick(Time(TIMEOUT + 1));
            assert_eq!(client.poll(), Some(Close(LINKS[0])));
        },
    ];
    for fault in faults {
        let mut client = connected(settings());
        client.submit(load(10, 2));
        receive(&mut client, located("ab", true));
        assert_eq!(drain(&mut client).pop(), Some(read(LINKS[0], 10, 2)));
        fault(&mut client);
        let commands = drain(&mut client);
        assert!(commands.contains(&read(LINKS[1], 10, 2)), "{commands:?}");
        client.handle_store(LINKS[1], StoreResponse::Pages(vec![pages(10, 2)]));
        assert_eq!(drain(&mut client), [Loaded(pages(10, 2))]);
    }
}

#[test]
fn shard_without_holders_is_lost_once_the_leader_stops_waiting() {
    let mut client = connected(settings());
    client.submit(load(10, 2));
    drain(&mut client);
    receive(&mut client, located("", false));
    client.tick(Time(0));
    assert_eq!(drain(&mut client), []);
    client.tick(Time(TIMEOUT));
    assert_eq!(drain(&mut client), [LOCATE]);
    receive(&mut client, located("", true));
    let lost = TeamCheckpointError::ShardLost(shard().id);
    assert_eq!(drain(&mut client), [Unavailable(lost)]);
}

#[test]
fn load_fails_if_only_the_leader_can_reach_the_holders() {
    let mut client = connected(settings());
    client.submit(load(10, 2));
    let unreachable = TeamCheckpointError::ShardUnreachable(shard().id);
    for timeouts in 0..100 {
        client.tick(Time(timeouts * TIMEOUT));
        while let Some(command) = client.poll() {
            match command {
                Connect(link, ..) => client.on_store_closed(link, "refused"),
                Unavailable(reason) => return assert_eq!(reason, unreachable),
                _ if command == LOCATE => receive(&mut client, located("b", true)),
                _ => {}
            }
        }
    }
    panic!("the client retries forever");
}

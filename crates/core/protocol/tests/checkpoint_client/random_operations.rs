//! A property test that interleaves uploads, loads and lost connections at random.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use plurix_protocol::Time;
use plurix_protocol::team::CheckpointCommand::{Close, Connect, Loaded, SendToStore, StoreFailed};
use plurix_protocol::team::{CheckpointClient, CheckpointCommand, CheckpointRequest, LinkId};
use plurix_wire::PageNumber;
use plurix_wire::message::shards::{StoreRequest, StoreResponse};
use plurix_wire::message::team_checkpoint::{TeamCheckpointRequest, TeamCheckpointResponse};
use proptest::prelude::*;

use super::{
    CHECKSUM, TIMEOUT, barrier, committed, load, located, pages, placed, range, receive, rejected,
    settings, upload,
};

/// An operation on the checkpoint client.
#[derive(Debug, Clone)]
enum Op {
    Upload,
    Collect {
        is_last: bool,
    },
    Abandon,
    Load(u32),
    Connect,
    Disconnect,
    /// Delivers the leader's next response.
    Leader,
    /// Delivers the next response on one of the links.
    Store(usize),
    CloseStore(usize),
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        2 => Just(Op::Upload),
        8 => any::<bool>().prop_map(|is_last| Op::Collect { is_last }),
        1 => Just(Op::Abandon),
        2 => (1..100_u32).prop_map(Op::Load),
        6 => Just(Op::Connect),
        1 => Just(Op::Disconnect),
        8 => Just(Op::Leader),
        8 => (0..2_usize).prop_map(Op::Store),
        1 => (0..2_usize).prop_map(Op::CloseStore),
    ]
}

/// Number of pages that [`Op::Collect`] adds to a shard.
const BATCH_PAGES: u32 = 200;

/// A simulated leader, two stores, and a station that collects and loads consecutive pages.
#[derive(Default)]
struct World {
    now: u64,
    /// The undelivered responses of the leader, if it is connected.
    leader: Option<VecDeque<TeamCheckpointResponse>>,
    links: BTreeMap<LinkId, StoreLink>,
    /// Ordinal of the latest checkpoint.
    ordinal: u32,
    /// Number of pages collected for the latest checkpoint.
    collected: u32,
    /// Number of stores that have all pages of the latest checkpoint.
    copies: u32,
    finished: BTreeSet<u32>,
    requested: u32,
    loaded: BTreeSet<PageNumber>,
}

#[derive(Default)]
struct StoreLink {
    /// Number of pages received for the current shard.
    pages: u32,
    responses: VecDeque<StoreResponse>,
}

impl World {
    fn apply(&mut self, client: &mut CheckpointClient, op: &Op) {
        let link = |index: usize| self.links.keys().copied().cycle().nth(index);
        match *op {
            Op::Upload => {
                self.ordinal += 1;
                self.collected = 0;
                self.copies = 0;
                client.submit(upload(self.ordinal));
            }
            Op::Collect { is_last } if client.wants_pages().is_some() => {
                client.on_collected(Some((vec![pages(self.collected, BATCH_PAGES)], is_last)));
                self.collected += BATCH_PAGES;
            }
            Op::Abandon => client.submit(CheckpointRequest::Abandon(barrier(self.ordinal))),
            Op::Load(count) => {
                client.submit(load(self.requested, count));
                self.requested += count;
            }
            Op::Connect if self.leader.is_none() => {
                self.leader = Some(VecDeque::new());
                client.on_connected();
            }
            Op::Collect { .. } | Op::Connect => {}
            Op::Disconnect => {
                self.leader = None;
                client.on_disconnected();
            }
            Op::Leader => {
                if let Some(response) = self.leader.as_mut().and_then(VecDeque::pop_front) {
                    receive(client, response);
                }
            }
            Op::Store(index) => {
                if let Some(id) = link(index)
                    && let Some(response) = self.links.entry(id).or_default().responses.pop_front()
                {
                    client.handle_store(id, response);
                }
            }
            Op::CloseStore(index) => {
                if let Some(id) = link(index) {
                    client.on_store_closed(id, "reset");
                }
            }
        }
        while let Some(command) = client.poll() {
            self.execute(command);
        }
    }

    fn execute(&mut self, command: CheckpointCommand) {
        match command {
            CheckpointCommand::Send(request) => {
                let response = match request {
                    TeamCheckpointRequest::BeginShard { .. } => placed(self.ordinal, "ab"),
                    TeamCheckpointRequest::AbortShard(header) => rejected(header.ordinal),
                    TeamCheckpointRequest::Locate { .. } => located("ab", true),
                    TeamCheckpointRequest::EndShard(summary) => {
                        assert_eq!(summary.ranges, [range(0, self.collected)]);
                        assert_eq!(self.copies, 2);
                        committed(self.ordinal, &[])
                    }
                    other => panic!("{other:?}"),
                };
                let responses = self.leader.as_mut().expect("the leader is connected");
                responses.push_back(response);
            }
            Connect(id, ..) => drop(self.links.insert(id, StoreLink::default())),
            Close(id) => drop(self.links.remove(&id)),
            SendToStore(id, request) => {
                let link = self.links.get_mut(&id).expect("the link is open");
                match request {
                    StoreRequest::Begin(_) | StoreRequest::Cancel => link.pages = 0,
                    StoreRequest::Pages(pages) => link.pages += pages.range.count,
                    StoreRequest::Ping => link.responses.push_back(StoreResponse::Done),
                    StoreRequest::Finish { pages } => {
                        assert_eq!((pages, link.pages), (self.collected.into(), self.collected));
                        self.copies += 1;
                        link.responses.push_back(StoreResponse::Stored(CHECKSUM));
                    }
                    StoreRequest::Read(_, ranges) => {
                        let pages = ranges
                            .iter()
                            .map(|it| pages(it.first.0, it.count))
                            .collect();
                        link.responses.push_back(StoreResponse::Pages(pages));
                    }
                    other => panic!("{other:?}"),
                }
            }
            CheckpointCommand::Finished { barrier, .. } => {
                assert_eq!(barrier.ordinal, self.ordinal);
                assert!(self.finished.insert(self.ordinal), "finished twice");
            }
            Loaded(pages) => assert!(pages.range.pages().all(|it| self.loaded.insert(it))),
            StoreFailed { .. } => {}
            other => panic!("{other:?}"),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn shards_are_complete_and_all_loads_finish(
        ops in proptest::collection::vec(op(), 1..120),
    ) {
        let (mut world, mut client) = (World::default(), CheckpointClient::new(settings()));
        ops.iter().for_each(|op| world.apply(&mut client, op));
        // Finally, the leader and the stores answer all requests.
        for _ in 0..100 {
            let collect = Op::Collect { is_last: true };
            let stores = (0..world.links.len()).map(Op::Store);
            for op in [Op::Connect, Op::Leader, collect].into_iter().chain(stores) {
                world.apply(&mut client, &op);
            }
            world.now += TIMEOUT / 16;
            client.tick(Time(world.now));
        }
        prop_assert_eq!(world.loaded.len(), world.requested as usize);
        prop_assert!(world.ordinal == 0 || world.finished.contains(&world.ordinal));
    }
}

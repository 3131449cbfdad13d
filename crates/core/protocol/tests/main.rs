//! Tests that drive the leader, station and team state machines directly.

mod checkpoint_client;
mod discard;
mod durability;
mod harness;
mod heap_checkpoints;
mod invalidate_mode;
mod leader_and_station;
mod page_loading;
mod page_misses;
mod priority_token;
mod protocol_violations;
mod sequential;
mod snoop_framing;
mod team;
mod team_checkpoint_leader;
mod team_checkpoint_stations;
mod team_settings;
mod watches;

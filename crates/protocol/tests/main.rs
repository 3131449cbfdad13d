//! The tests of leader, stations and teams, driven by hand.

mod checkpoints;
mod copies;
mod discard;
mod durable;
mod engine;
mod harness;
mod hostile;
mod keeper;
mod keeping;
mod line_parts;
mod loading;
mod missing;
mod parcels;
mod sequential;
mod team;
mod team_lines;
mod token;
mod waiting;

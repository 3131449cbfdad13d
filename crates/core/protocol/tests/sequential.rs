//! Tests of when the sequential-consistency page protocol transfers pages.

use plurix_protocol::team::{Access, Consistency, Placement, Settings};
use plurix_protocol::{Span, Time};
use plurix_wire::PageNumber;
use plurix_wire::message::PageRange;

use crate::harness::mock_view::weak_region;
use crate::harness::team::Team;

const FIRST: PageNumber = PageNumber(0);
const PAGES: u32 = 64;

/// Returns two stations with a sequential region that do not retain pages outside a `hold_window`.
fn two_stations(hold_window: Span) -> Team {
    let settings = Settings {
        wake_up_timeout: Span(0),
        page_hold_time: Span(0),
        max_hold_window: hold_window,
        ..Settings::default()
    };
    let mut region = weak_region(PAGES, 1, Placement::FirstTouch);
    region.consistency = Consistency::Sequential;
    Team::new(2, &settings, &region, None)
}

#[test]
fn strided_writes_do_not_steal_neighboring_pages() {
    let mut team = two_stations(Span(0));
    let range = PageRange::new(FIRST, PAGES);
    let pages = |station| range.pages().skip(station).step_by(2);
    for station in [0, 1] {
        for page in pages(station) {
            team.store(station, page, 0, 1);
        }
    }
    for station in [0, 1] {
        let view = team.stations[station].view();
        for page in pages(station) {
            assert_eq!(view.access(page), Access::Write, "{page}");
        }
    }
}

/// Lets station 0 store to a page in each of `rounds`, and station 1 load it if `is_read`. Returns
/// the number of rounds in which the page was pushed to station 1.
fn pushes(team: &mut Team, rounds: u8, is_read: bool) -> u32 {
    let mut pushed = 0;
    for round in 0..rounds {
        team.store(0, FIRST, 0, round);
        team.barrier();
        pushed += u32::from(team.stations[1].view().access(FIRST) == Access::Read);
        if is_read {
            assert_eq!(team.load(1, FIRST, 0), round);
            team.barrier();
        }
    }
    pushed
}

#[test]
fn page_is_pushed_only_while_it_is_read_after_every_barrier() {
    let pushed = pushes(&mut two_stations(Span(0)), 40, true);
    assert!(pushed > 30, "{pushed}");
    let mut team = two_stations(Span(0));
    pushes(&mut team, 10, true);
    let pushed = pushes(&mut team, 100, false);
    assert!(pushed < 30, "{pushed}");
}

/// Returns the number of page transfers when two stations each perform `stores` scattered stores to
/// the same pages.
fn page_transfers(hold_window: Span, stores: u32) -> u64 {
    let mut team = two_stations(hold_window);
    let (mut now, mut done) = (Time(0), [0; 2]);
    while done != [stores; 2] {
        for station in [0, 1] {
            now = now + Span::from_micros(1);
            team.tick(now);
            let number = done[station] * 29 + 7 * station as u32;
            let page = PageNumber(FIRST.0 + number % PAGES);
            if done[station] < stores && team.access(station, page, Access::Write) {
                let peer = &mut team.stations[station];
                assert!(peer.view_mut().store(page, 0, 1));
                done[station] += 1;
            }
        }
        team.deliver(0);
    }
    team.stations.iter().map(|peer| peer.pages_fetched()).sum()
}

#[test]
#[ignore = "slow"]
fn slow_hold_window_reduces_transfers_of_contended_pages() {
    let without = page_transfers(Span(0), 20_000);
    let with = page_transfers(Settings::default().max_hold_window, 20_000);
    assert!(20 * with < without, "{with} transfers, {without} without");
}

#[test]
fn ping_pong_is_not_delayed_by_hold_window() {
    let mut team = two_stations(Settings::default().max_hold_window);
    let (mut now, mut counter) = (Time(0), 0);
    while counter < 200_u8 {
        for station in [0, 1] {
            now = now + Span::from_micros(1);
            team.tick(now);
            let access = match usize::from(counter) % 2 == station {
                true => Access::Write,
                // Poll until the other station has written.
                false => Access::Read,
            };
            if team.access(station, FIRST, access) && access == Access::Write {
                let view = team.stations[station].view_mut();
                assert!(view.store(FIRST, 0, counter));
                counter += 1;
            }
        }
        team.deliver(0);
    }
    assert!(now < Time(0) + Span::from_millis(20), "{now:?}");
}

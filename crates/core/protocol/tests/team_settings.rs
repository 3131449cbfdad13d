//! Tests that the heuristics of the team protocols can be switched on and off individually.

use plurix_protocol::Span;
use plurix_protocol::team::Consistency::{Sequential, Weak};
use plurix_protocol::team::{Access, Consistency, Placement, Settings};

use crate::harness::mock_view::weak_region;
use crate::harness::team::Team;

/// Returns the number of page faults when two stations alternately update a region, half of
/// which the other station reads after each update. `enable` switches heuristics on.
fn faults(consistency: Consistency, enable: fn(&mut Settings)) -> u32 {
    let mut settings = Settings::without_heuristics();
    (settings.wake_up_timeout, settings.page_hold_time) = (Span(0), Span(0));
    enable(&mut settings);
    let mut region = weak_region(64, 1, Placement::Block);
    region.consistency = consistency;
    let mut team = Team::new(2, &settings, &region, None);
    let mut faults = 0;
    for round in 0..16 {
        let writer = round / 4 % 2;
        let reader = 1 - writer;
        for (station, count, access) in [(writer, 64, Access::Write), (reader, 32, Access::Read)] {
            for page in region.range.pages().take(count) {
                for access in [Access::Read, access] {
                    faults += u32::from(team.stations[station].view().access(page) < access);
                    team.wait_for_access(station, page, access);
                    // Let the prefetched pages arrive before the next access.
                    while team.deliver(0) {}
                }
            }
            team.barrier();
        }
    }
    faults
}

#[test]
fn each_heuristic_alone_changes_the_number_of_faults() {
    let check = |models: &[Consistency], name: &str, enable: fn(&mut Settings)| {
        for model in models {
            let (with, without) = (faults(*model, enable), faults(*model, |_| {}));
            assert_ne!(with, without, "{name} has no effect on {model:?} regions");
        }
    };
    let both = &[Weak, Sequential];
    check(both, "sequential", |it| it.max_stream_pages = 64);
    check(both, "repeated runs", |it| it.max_repeated_pages = 64);
    check(both, "stride", |it| it.max_stride_pages = 32);
    check(both, "write-ahead", |it| {
        (it.max_write_ahead, it.min_write_stream_pages) = (64, 2);
        (it.max_stream_pages, it.read_ahead) = (64, 1);
    });
    check(both, "update push", |it| it.max_pushes = 64);
    check(&[Weak], "home migration", |it| it.migrate_homes = true);
    check(&[Sequential], "clusters", |it| it.cluster_pages = 16);
    check(&[Sequential], "migratory", |it| {
        it.migratory_probe_interval = 8
    });
}

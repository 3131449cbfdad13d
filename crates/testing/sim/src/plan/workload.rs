//! Draws the mix of transactions that the stations of a run execute.

use super::Workload;
use crate::random::Random;
use crate::workload::ScriptKind;

pub(super) fn draw_workload(random: &mut Random) -> Workload {
    let weight = |random: &mut Random, max: u64| match random.chance(30) {
        true => 0,
        false => random.within(1..max + 1),
    };
    // The accounts share one cache line, or span several cache lines or pages.
    let (account_stride, accounts_max) = random.pick(&[(8, 64), (64, 64), (512, 32), (4096, 8)]);
    Workload {
        aligned: false,
        scripts: draw_scripts(random),
        accounts: random.within(2..accounts_max + 1),
        account_stride,
        pages: random.pick(&[2, 3, 5, 8, 12, 40]),
        lines: random.pick(&[1, 2, 8, 64]),
        registers: random.pick(&[1, 2, 8]),
        steps_max: random.log_uniform(2..24),
        read: random.within(1..6),
        modify: random.within(1..5),
        silent: weight(random, 2),
        restored: weight(random, 1),
        blind: weight(random, 4),
        think: weight(random, 2),
        read_only_percent: random.pick(&[0, 20, 60]),
        abort_percent: random.pick(&[0, 5, 30]),
        latest_percent: random.pick(&[0, 0, 20]),
        evict_percent: random.pick(&[0, 5, 50]),
        prefetch_percent: random.pick(&[0, 0, 10]),
        leave_permille: random.pick(&[0, 0, 5, 50]),
        abandon_permille: random.pick(&[0, 0, 10, 100]),
        commit_timeout_us: random.pick(&[1..200, 100..20_000]),
        think_us: random.pick(&[1..100, 50..2_000, 100..50_000]),
        backoff_us: random.pick(&[0..1, 1..200, 50..5_000]),
        idle_us: 0..1,
    }
}

/// Draws a single kind of script or a weighted mix of several.
fn draw_scripts(random: &mut Random) -> Vec<(ScriptKind, u64)> {
    if random.chance(30) {
        return vec![(ScriptKind::Registers, 1)];
    }
    if random.chance(30) {
        return vec![(random.pick(ScriptKind::ALL), 1)];
    }
    let mut chosen = vec![(ScriptKind::Registers, 1)];
    for &kind in ScriptKind::ALL {
        if random.chance(30) {
            chosen.push((kind, random.within(1..5)));
        }
    }
    chosen
}

//! The simulated results: scaling to more machines, alternative checkpoint strategies, and
//! validation of the simulator against real runs.

use plurix_estimate::{Model, Speed, Strategy};

use super::html::{Page, list, number, percent, row};
use super::plot::{Curve, Plot};
use crate::simulation::{Simulation, Validation, is_validated};
use crate::statistics::Estimate;

/// Describes the worst-case work lost per failure with independent and induced checkpoints,
/// relative to coordinated checkpoints.
pub(super) fn domino_effect(simulations: &[Simulation]) -> Option<String> {
    let worst = |strategy| {
        let lost = |case: &Simulation, strategy| {
            let found = case.estimates.iter().find(|it| it.strategy == strategy);
            found.map(|it| it.work_lost).filter(|lost| *lost > 0.0)
        };
        let multi_host = simulations.iter().filter(|it| it.network.is_none());
        let ratios = multi_host
            .filter_map(|it| Some((it, lost(it, strategy)? / lost(it, Strategy::Coordinated)?)));
        ratios.max_by(|a, b| a.1.total_cmp(&b.1))
    };
    let (case, ratio) = worst(Strategy::Independent)?;
    let is_domino = ratio > 2.0;
    let name = if is_domino { ": the domino effect" } else { "" };
    let induced = worst(Strategy::Induced)
        .map(|(_, it)| format!(" With induced checkpoints, the factor is at most {it:.1}."));
    Some(format!(
        "In the simulator, a failure loses up to {ratio:.1} times as much work ({}, {} stations) \
         with independent checkpoints as with coordinated ones{name}.{}",
        case.program,
        case.stations,
        induced.unwrap_or_default()
    ))
}

/// Describes the highest simulated speed-up under each model.
pub(super) fn best_speed_ups(
    simulations: &[Simulation],
    validations: &[Validation],
) -> Option<String> {
    let best = |(index, model): (usize, &Model)| {
        let multi_host = simulations.iter().filter(|it| it.network.is_none());
        let speed_ups =
            multi_host.filter_map(|it| Some((it, simulated_speed_up(simulations, it, index)?)));
        let (case, max) = speed_ups.max_by(|a, b| a.1.total_cmp(&b.1))?;
        let (name, program, stations) = (model.name(), &case.program, case.stations);
        let is_valid = is_validated(validations, case, *model);
        let mark = if is_valid { "" } else { ", not validated" };
        let text = format!("{max:.1} on {name} memory ({program}, {stations} stations{mark})");
        Some(text)
    };
    let best: Vec<String> = Model::ALL.iter().enumerate().filter_map(best).collect();
    let text = "On simulated clusters, the best speed-up over one station is";
    (!best.is_empty()).then(|| format!("{text} {}.", list(&best)))
}

/// Returns the simulated speed under `Model::ALL[index]`, if the program can run under that model.
fn speed(case: &Simulation, index: usize) -> Option<&Speed> {
    case.speeds.iter().find(|it| it.model == Model::ALL[index])
}

/// Returns the simulated speed-up of `case` under `Model::ALL[index]`. The single-station time is
/// estimated as the smallest total compute time among the program's traces, because traces with
/// more workers contain more total work.
fn simulated_speed_up(all: &[Simulation], case: &Simulation, index: usize) -> Option<f64> {
    let is_same = |it: &&Simulation| (&it.study, &it.program) == (&case.study, &case.program);
    let speeds = all.iter().filter(is_same).flat_map(|it| &it.speeds);
    let total_work = speeds.map(|it| it.seconds * it.speed_up);
    Some(total_work.min_by(f64::total_cmp)? / speed(case, index)?.seconds)
}

pub(super) fn write(page: &mut Page, simulations: &[Simulation], validations: &[Validation]) {
    let multi_host = simulations.iter().filter(|it| it.network.is_none());
    let mut multi_host: Vec<&Simulation> = multi_host.collect();
    multi_host.sort_by_key(|it| (&it.program, it.stations));
    if multi_host.is_empty() {
        return;
    }
    page.heading("Scaling to more machines (simulated)");
    page.paragraph(
        "Each program's shared-memory accesses and compute times were recorded. The Plurix \
         protocols replay the trace in virtual time, with one machine per worker and one for the \
         page server, on one network (10 Gbit/s, 30 µs round trip). Each message has the size of \
         its real frame, and a page fault takes 3.3 µs. The page server's disk takes no time. \
         The problem size is fixed, and is small for many stations. The table shows the speed-up \
         over one station and the data sent. ‡ marks predictions outside the validated range: no \
         real run had as many stations, or the simulator missed a real run of that program and \
         model.",
    );
    let speed_up = |it: &Simulation, index| simulated_speed_up(simulations, it, index);
    let names = Model::ALL.map(Model::name);
    page.figure(plots(&multi_host, &names, "speed-up", speed_up));
    let rows = multi_host.iter().map(|it| {
        let cells = (0..names.len()).map(|index| match (speed_up(it, index), speed(it, index)) {
            (Some(speed_up), Some(speed)) => {
                let is_valid = is_validated(validations, it, speed.model);
                let mark = if is_valid { "" } else { "\u{a0}‡" };
                format!("{}{mark}\n{}", number(speed_up), megabytes(speed.bytes))
            }
            _ => "–".to_owned(),
        });
        row(&[&it.program, &it.stations.to_string()], cells)
    });
    page.table(&[&["program", "stations"], &names[..]].concat(), rows);
    write_validation(page, validations);
    write_checkpoint_strategies(page, simulations, &multi_host);
}

fn megabytes(bytes: u64) -> String {
    format!("{} MB", number(bytes as f64 / 1e6))
}

/// Draws one plot for each title in `names`, with a curve for each program. `value` computes a
/// point from a simulation and the plot's index in `names`.
fn plots(
    multi_host: &[&Simulation],
    names: &[&str],
    axis: &str,
    value: impl Fn(&Simulation, usize) -> Option<f64>,
) -> Vec<String> {
    let mut programs: Vec<&str> = multi_host.iter().map(|it| it.program.as_str()).collect();
    programs.dedup();
    let curve = |index, program: &str| -> Curve {
        let cases = multi_host.iter().filter(|it| it.program == program);
        cases
            .filter_map(|it| Some((f64::from(it.stations), Estimate::of(value(it, index))?)))
            .collect()
    };
    let curves = |index| programs.iter().map(|it| curve(index, it)).collect();
    let all: Vec<Vec<Curve>> = (0..names.len()).map(curves).collect();
    let plots = names.iter().zip(&all).map(|(name, curves)| {
        let title = format!("{name}, simulated");
        Plot::logarithmic(&title, axis, &programs).curves("stations", curves, &all)
    });
    plots.collect()
}

/// Compares the simulator's predictions with real runs.
fn write_validation(page: &mut Page, all: &[Validation]) {
    page.heading("Validation of the simulator");
    if all.is_empty() {
        return page.paragraph("Not validated: no real run has the same number of stations.");
    }
    let count = |is_valid: fn(&Validation) -> bool| all.iter().filter(|it| is_valid(it)).count();
    page.paragraph(&format!(
        "The real runs were also simulated. Of {} simulations, {} are within 10 % of the real \
         bytes and {} within 10 % of the real messages. Of the {} whose time could be measured, {} \
         are within 25 %. The table shows the simulator's error, and ‡ marks the misses.",
        all.len(),
        count(Validation::are_bytes_valid),
        count(Validation::are_messages_valid),
        count(|it| it.time.is_some()),
        count(|it| it.is_time_valid() == Some(true)),
    ));
    let error = |(ratio, is_valid)| percent(ratio) + if is_valid { "" } else { "\u{a0}‡" };
    let rows = all.iter().map(|it| {
        let time = it.time.zip(it.is_time_valid());
        let cells = [
            error((it.bytes, it.are_bytes_valid())),
            error((it.messages, it.are_messages_valid())),
            time.map_or("–".to_owned(), error),
        ];
        let (model, stations) = (it.model.name(), it.stations.to_string());
        row(&[&it.program, model, &it.network, &stations], cells)
    });
    let header = [
        "program", "model", "network", "stations", "bytes", "messages", "time",
    ];
    page.table(&header, rows);
}

fn write_checkpoint_strategies(
    page: &mut Page,
    simulations: &[Simulation],
    multi_host: &[&Simulation],
) {
    page.heading("Alternative checkpoint strategies (simulated)");
    page.paragraph(
        "These results use the same traces, and have not been validated against real runs. Each \
         station takes 20 checkpoints: all at the same moment \
         (coordinated), each on its own schedule (independent), with additional forced \
         checkpoints that prevent the domino effect (induced), or with a log of the data read from \
         other stations, so that a failed station recovers alone (logged). The table shows the \
         work lost per failure, averaged over 100 failures, where 1 is the work of all stations in \
         one checkpoint interval. Below each value is the amount of data checkpointed and logged.",
    );
    domino_effect(simulations)
        .iter()
        .for_each(|it| page.paragraph(it));
    let names = Strategy::ALL.map(Strategy::name);
    page.figure(plots(multi_host, &names, "work lost", |it, index| {
        it.estimates.get(index).map(|it| it.work_lost)
    }));
    let rows = multi_host.iter().map(|it| {
        let estimates = it.estimates.iter();
        let cells = estimates.map(|it| {
            let data = megabytes(it.saved_bytes + it.logged_bytes);
            format!("{:.3}\n{data}", it.work_lost)
        });
        row(&[&it.program, &it.stations.to_string()], cells)
    });
    page.table(&[&["program", "stations"], &names[..]].concat(), rows);
}

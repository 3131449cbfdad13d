//! What is simulated from recordings and not measured: more machines, and other ways to take checkpoints; and how well that
//! agrees with real runs where there are both.

use plurix_estimate::{Model, Speed, Strategy};

use super::designs::speed_up;
use super::html::{Page, cell, list, number, row};
use super::plot::{Curve, Plot};
use crate::analysis::Study;
use crate::simulation::Simulation;
use crate::statistics::Estimate;

/// How much more than with coordinated checkpoints a death loses with the others, at worst.
pub(super) fn domino_effect(simulations: &[Simulation]) -> Option<String> {
    let worst = |strategy| {
        let lost = |case: &Simulation, strategy| {
            let found = case.estimates.iter().find(|it| it.strategy == strategy);
            found.map(|it| it.work_lost).filter(|lost| *lost > 0.0)
        };
        let multi_host = simulations.iter().filter(|it| !it.is_single_host);
        let ratios = multi_host
            .filter_map(|it| Some((it, lost(it, strategy)? / lost(it, Strategy::Coordinated)?)));
        ratios.max_by(|a, b| a.1.total_cmp(&b.1))
    };
    let (case, ratio) = worst(Strategy::Independent)?;
    let name = if ratio > 2.0 {
        ": the domino effect"
    } else {
        ""
    };
    let induced = worst(Strategy::Induced)
        .map(|(_, it)| format!(" With induced ones it is {it:.1} times at most."));
    Some(format!(
        "In the simulator, a death loses up to {ratio:.1} times as much work ({}, {} stations) with independent checkpoints as with \
         coordinated ones{name}.{}",
        case.program,
        case.stations,
        induced.unwrap_or_default()
    ))
}

/// The most that more machines bring on each memory.
pub(super) fn best_speed_ups(simulations: &[Simulation]) -> Option<String> {
    let best = |(index, model): (usize, &Model)| {
        let multi_host = simulations.iter().filter(|it| !it.is_single_host);
        let speed_ups =
            multi_host.filter_map(|it| Some((it, simulated_speed_up(simulations, it, index)?)));
        let (case, max) = speed_ups.max_by(|a, b| a.1.total_cmp(&b.1))?;
        let (name, program, stations) = (model.name(), &case.program, case.stations);
        Some(format!(
            "{max:.1} times as fast on {name} memory ({program}, {stations} stations)"
        ))
    };
    let best: Vec<String> = Model::ALL.iter().enumerate().filter_map(best).collect();
    (!best.is_empty()).then(|| {
        format!(
            "On simulated machines the same problems are at best {}, against one station.",
            list(&best)
        )
    })
}

/// That of the model at this place, if the program can run on it.
fn speed(case: &Simulation, index: usize) -> Option<&Speed> {
    case.speeds.iter().find(|it| it.model == Model::ALL[index])
}

/// How many times as fast as one station a case is on the model at this place. More workers do more in all, so one station is
/// taken to do the least that any recording of the program has.
fn simulated_speed_up(all: &[Simulation], case: &Simulation, index: usize) -> Option<f64> {
    let same = all
        .iter()
        .filter(|it| (&it.study, &it.program) == (&case.study, &case.program));
    let total_work = same
        .flat_map(|it| &it.speeds)
        .map(|it| it.seconds * it.speed_up);
    Some(total_work.reduce(f64::min)? / speed(case, index)?.seconds)
}

pub(super) fn write(page: &mut Page, simulations: &[Simulation], studies: &[Study<'_>]) {
    let mut multi_host: Vec<&Simulation> =
        simulations.iter().filter(|it| !it.is_single_host).collect();
    multi_host.sort_by_key(|it| (&it.program, it.stations));
    if multi_host.is_empty() {
        return;
    }
    page.heading("How fast would they be on more machines? (simulated)");
    page.paragraph(
        "What the workers of each program did to shared memory was recorded, with the time that they computed in between. The \
         protocols of Plurix play that in virtual time, with each worker as a station on a machine of its own and one more for the page \
         server, on one network (10 Gbit/s, 30 µs there and back). Each message takes what its real frame would, and a page fault 3.3 µs. Stores \
         count as changes whatever they write, and the page server's disk takes no time. The problem stays the same size, and is small for many stations. Given is how many times as fast they are as one station, and what they send.",
    );
    let speed_up = |it: &Simulation, index| simulated_speed_up(simulations, it, index);
    let names = Model::ALL.map(Model::name);
    page.figure(plots(&multi_host, &names, "speed-up", speed_up));
    let rows = multi_host.iter().map(|it| {
        let cells = (0..names.len()).map(|index| match (speed_up(it, index), speed(it, index)) {
            (Some(speed_up), Some(speed)) => {
                format!("{}\n{}", number(speed_up), megabytes(speed.bytes))
            }
            _ => "–".to_owned(),
        });
        row(&[&it.program, &it.stations.to_string()], cells)
    });
    page.table(&[&["program", "stations"], &names[..]].concat(), rows);
    write_validation(page, simulations, studies);
    write_checkpoint_strategies(page, simulations, &multi_host);
}

fn megabytes(bytes: u64) -> String {
    format!("{} MB", number(bytes as f64 / 1e6))
}

/// A plot for each name, with a curve for each program; `value` is that of the name at this place.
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
    let curves = |index| {
        programs
            .iter()
            .map(|it| curve(index, it))
            .collect::<Vec<_>>()
    };
    let curves: Vec<_> = (0..names.len()).map(curves).collect();
    let all: Vec<Estimate> = curves
        .iter()
        .flatten()
        .flatten()
        .map(|(_, it)| *it)
        .collect();
    let plots = names.iter().zip(&curves).map(|(name, curves)| {
        let plot = Plot {
            title: &format!("{name}, simulated"),
            axis,
            is_logarithmic: true,
            series: &programs,
        };
        plot.curves("stations", curves, &all)
    });
    plots.collect()
}

/// Holds the simulator against real runs.
fn write_validation(page: &mut Page, simulations: &[Simulation], studies: &[Study<'_>]) {
    let mut rows = Vec::new();
    let (mut speeds, mut bytes) = (Vec::new(), Vec::new());
    for it in simulations.iter().filter(|it| it.is_single_host) {
        let Some(study) = studies.iter().find(|study| study.name == it.study) else {
            continue;
        };
        let runs = study.baseline().program(&it.program);
        let runs = runs.filter(|run| run.stations == u32::from(it.stations));
        for speed in &it.speeds {
            let runs = runs.model(speed.model.name());
            let Some(sent) = runs.metric(|it| it.bytes_sent as f64 / 1e6) else {
                continue;
            };
            let (real, simulated_mb) = (speed_up(&runs), speed.bytes as f64 / 1e6);
            speeds.extend(real.map(|real| speed.speed_up / real.median));
            bytes.extend((sent.median > 0.0).then(|| simulated_mb / sent.median));
            let cells = [
                number(speed.speed_up),
                cell(real, number),
                number(simulated_mb),
                cell(Some(sent), number),
            ];
            rows.push(row(
                &[&it.program, speed.model.name(), &it.stations.to_string()],
                cells,
            ));
        }
    }
    let describe_range = |name, ratios: Vec<f64>| {
        let min = ratios.iter().copied().reduce(f64::min)?;
        let max = ratios.iter().copied().reduce(f64::max)?;
        let [median, min, max] = [Estimate::of(ratios)?.median, min, max].map(number);
        Some(format!(
            " Its {name} are {median} times the real ones in the median, and from {min} to {max} times."
        ))
    };
    if rows.is_empty() {
        return page.paragraph("No real run of this plan has as many stations as a simulated one, so nothing checks that.");
    }
    let ranges = [
        describe_range("speed-ups", speeds),
        describe_range("bytes, where any were sent,", bytes),
    ];
    page.paragraph(&format!(
        "Where there are real runs, the simulator was run as well, with the costs of a message within one machine.{} It counts \
         more where a program writes what was there before, and for transactions, of which a real run counts the commits alone.",
        ranges.into_iter().flatten().collect::<String>()
    ));
    let header = [
        "program",
        "memory",
        "stations",
        "speed-up, simulated",
        "real",
        "MB sent, simulated",
        "real",
    ];
    page.table(&header, rows);
}

fn write_checkpoint_strategies(
    page: &mut Page,
    simulations: &[Simulation],
    multi_host: &[&Simulation],
) {
    page.heading("What if stations took checkpoints in another way? (simulated)");
    page.paragraph(
        "From the same recordings. Each station takes 20 checkpoints. They are all taken at one moment (coordinated); or by each \
         station when it likes (independent), with some more where one would spoil another's (induced); or what a station reads \
         of others is kept (logged), so that it can repeat its work alone. Given is the work that a death loses, averaged over \
         100 of them: 1 is what all stations do from one checkpoint to the next. Below it stands what is saved and logged for that.",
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
            format!(
                "{:.3}\n{}",
                it.work_lost,
                megabytes(it.saved_bytes + it.logged_bytes)
            )
        });
        row(&[&it.program, &it.stations.to_string()], cells)
    });
    page.table(&[&["program", "stations"], &names[..]].concat(), rows);
}

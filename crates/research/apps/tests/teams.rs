//! Tests that each team application matches its serial result on several threads, and on one to
//! three stations with one or two workers each, under every consistency model.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

use std::fmt::Debug;

use clap::Parser;
use plurix::team::{Consistency, run_on_threads};
use plurix_apps::app::{Validate, Validated, parse_options};
use plurix_apps::barnes::BarnesOptions;
use plurix_apps::fft::FftOptions;
use plurix_apps::jacobi::JacobiOptions;
use plurix_apps::lu::LuOptions;
use plurix_apps::matmul::MatmulOptions;
use plurix_apps::radix::RadixOptions;
use plurix_apps::sor::SorOptions;
use plurix_apps::team::{Placement, SyntheticProgram};
use plurix_apps::tsp::TspOptions;
use plurix_apps::water::WaterOptions;
use plurix_apps::{AppCommand, AppError, Report, run_local};

/// The team sizes to test, as (stations, workers per station).
const TEAMS: [(u32, u16); 4] = [(1, 1), (2, 1), (2, 2), (3, 1)];

/// Asserts that the program with the options `line` produces its serial output on any number of
/// threads, and that this output passes the program's own check.
fn check_threads<O: Validate + clap::Args>(line: &str)
where
    Validated<O>: SyntheticProgram<Output: Debug>,
{
    let program = Validated::<O>::new(parse_options(line)).unwrap();
    let expected = program.serial();
    assert_ne!(program.report(&expected).verified, Some(false), "{line}");
    for workers in [1, 2, 3, 5, 8] {
        let output = run_on_threads(workers, &program).unwrap()[0];
        assert_eq!(output, expected, "{line} by {workers}");
    }
}

/// Asserts that the program with the options `line` reports its serial checksum for every team size
/// and consistency model.
fn check_teams<O: Validate + clap::Args>(line: &str)
where
    Validated<O>: SyntheticProgram,
{
    let program = Validated::<O>::new(parse_options(line)).unwrap();
    let expected = &program.report(&program.serial());
    let check_team = |model, (stations, workers): (u32, u16)| {
        let name = Validated::<O>::NAME;
        let line = format!("{name} {line} --model {model} --threads {workers}");
        let report = run(stations, &line);
        let [actual, expected] = [&report, expected].map(|it| it.fact("checksum"));
        assert_eq!(actual, expected, "{line} on {stations} stations");
        assert_eq!(*report.fact("workers"), stations * u32::from(workers));
        assert_eq!(report.verified, Some(true), "{report:?}");
    };
    // A short run mostly waits for its stations to end.
    std::thread::scope(|scope| {
        for &model in Consistency::ALL.iter() {
            scope.spawn(move || TEAMS.map(|team| check_team(model, team)));
        }
    });
}

#[derive(Parser)]
#[command(no_binary_name = true)]
struct CommandLine {
    #[command(subcommand)]
    app: AppCommand,
}

fn parse(line: &str) -> AppCommand {
    CommandLine::try_parse_from(line.split(' ')).unwrap().app
}

fn run(stations: u32, line: &str) -> Report {
    let mut app = parse(line).into_app(Placement::new(stations)).unwrap();
    run_local(&mut *app, stations as usize).unwrap()
}

#[test]
fn results_are_independent_of_thread_count() {
    for (side, iterations) in [(3, 1), (4, 7), (5, 2), (9, 31), (24, 10), (65, 33)] {
        let grid = format!("--side {side} --iterations {iterations}");
        check_threads::<JacobiOptions>(&grid);
        check_threads::<SorOptions>(&format!("{grid} --omega 1.5"));
    }
    for side in [1, 2, 3, 4, 7, 8, 25, 64, 130] {
        check_threads::<MatmulOptions>(&format!("--side {side} --seed 5"));
    }
    for (cities, seed) in [(3, 1), (4, 1), (5, 9), (7, 2), (10, 3), (12, 4)] {
        check_threads::<TspOptions>(&format!("--cities {cities} --seed {seed}"));
    }
    for (side, block) in [(1, 1), (6, 6), (6, 1), (24, 4), (80, 16)] {
        check_threads::<LuOptions>(&format!("--side {side} --block {block} --seed 7"));
    }
    for log_points in [2, 4, 6, 12] {
        check_threads::<FftOptions>(&format!("--log-points {log_points} --seed 5"));
    }
    check_threads::<RadixOptions>("--count 1 --below 1 --radix 16");
    check_threads::<RadixOptions>("--count 7 --below 100 --radix 16");
    check_threads::<RadixOptions>("--count 1000 --below 4294967296 --radix 256");
    check_threads::<RadixOptions>("--count 5000 --below 3");
    check_threads::<RadixOptions>("--count 20000");
    for (bodies, steps) in [(1, 2), (2, 3), (50, 0), (700, 3)] {
        check_threads::<BarnesOptions>(&format!("--bodies {bodies} --steps {steps} --seed 2"));
    }
    for (count, steps) in [(1, 3), (2, 5), (7, 2), (65, 3)] {
        check_threads::<WaterOptions>(&format!("--molecules {count} --steps {steps} --seed 2"));
    }
}

#[test]
fn stencil_results_match_serial_results() {
    // The sizes cover more workers than rows, rows that are not page-aligned, a regular case and
    // zero iterations.
    for (side, iterations) in [(3, 4), (67, 20), (128, 7), (9, 0)] {
        let grid = format!("--side {side} --iterations {iterations}");
        check_teams::<JacobiOptions>(&grid);
        check_teams::<SorOptions>(&format!("{grid} --omega 1.7"));
    }
}

#[test]
fn matmul_and_tsp_results_match_serial_results() {
    for side in [1, 2, 25, 130] {
        check_teams::<MatmulOptions>(&format!("--side {side} --seed 3"));
    }
    for (cities, seed) in [(3, 1), (4, 2), (9, 5), (12, 4)] {
        check_teams::<TspOptions>(&format!("--cities {cities} --seed {seed}"));
    }
}

#[test]
fn splash_team_results_match_serial_results() {
    check_teams::<LuOptions>("--side 4 --block 4");
    check_teams::<LuOptions>("--side 96 --block 8");
    check_teams::<FftOptions>("--log-points 2");
    check_teams::<FftOptions>("--log-points 12");
    check_teams::<RadixOptions>("--count 5 --below 9 --radix 16");
    check_teams::<RadixOptions>("--count 30000 --radix 256");
}

#[test]
fn particle_results_match_serial_results() {
    check_teams::<BarnesOptions>("--bodies 3 --steps 1");
    check_teams::<BarnesOptions>("--bodies 1500 --steps 2");
    check_teams::<WaterOptions>("--molecules 2 --steps 1");
    check_teams::<WaterOptions>("--molecules 100 --steps 2");
}

#[test]
fn team_image_matches_task_based_image() {
    let directory = tempfile::tempdir().unwrap();
    let render = |name: &str, model: &str| {
        let out = directory.path().join(name).display().to_string();
        let line = format!("raytrace --size 1 --width 97 --height 61 --samples 1 --out {out}");
        let report = run(2, &(line + model));
        (report.fact("checksum").clone(), std::fs::read(out).unwrap())
    };
    let expected = render("tasks", "");
    for model in Consistency::ALL {
        let actual = render("team", &format!(" --model {model}"));
        assert!(actual == expected, "{model}");
    }
}

#[test]
fn no_verify_skips_serial_run() {
    let report = run(1, "jacobi --side 20 --iterations 3 --no-verify");
    assert_eq!(report.verified, None);
    assert!(report.fact("serial_seconds").is_null());
}

#[test]
fn invalid_station_count_is_rejected() {
    for stations in [0, 1025, 10_000] {
        let result = parse("jacobi").into_app(Placement::new(stations));
        assert!(matches!(result, Err(AppError::Heap(_))), "{stations}");
    }
}

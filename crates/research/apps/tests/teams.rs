//! Tests that each team application matches its serial result on one to three stations, with one or
//! two workers per station, under every consistency model.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

use plurix::Plain;
use plurix::team::Consistency;
use plurix_apps::app::{Validate, Validated};
use plurix_apps::barnes::BarnesOptions;
use plurix_apps::fft::FftOptions;
use plurix_apps::jacobi::JacobiOptions;
use plurix_apps::lu::LuOptions;
use plurix_apps::matmul::MatmulOptions;
use plurix_apps::radix::RadixOptions;
use plurix_apps::sor::SorOptions;
use plurix_apps::team::{Placement, SyntheticProgram, TeamAppArgs, TeamArguments};
use plurix_apps::tsp::TspOptions;
use plurix_apps::water::WaterOptions;
use plurix_apps::{AppCommand, AppError, Report, raytrace, run_local};

/// The team sizes to test, as (stations, workers per station).
const TEAMS: [(u32, u16); 4] = [(1, 1), (2, 1), (2, 2), (3, 1)];

/// Asserts that the command built by `app` reports `checksum` for every team size and consistency
/// model.
fn check(checksum: &serde_json::Value, app: impl Fn(TeamArguments) -> AppCommand + Sync) {
    let check_team = |model, (stations, workers): (u32, u16)| {
        let mut arguments = TeamArguments::with_model(model);
        arguments.workers = workers;
        let report = run(stations, app(arguments));
        let actual = report.fact("checksum");
        assert_eq!(actual, checksum, "{stations} x {workers}, {model}");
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

/// Asserts that `program` produces its serial checksum on every team.
fn check_program<O>(app: fn(TeamAppArgs<O>) -> AppCommand, program: O)
where
    O: Validate + Plain + clap::Args,
    Validated<O>: SyntheticProgram,
{
    let reference = Validated::new(program).unwrap();
    let expected = reference.report(&reference.serial());
    check(expected.fact("checksum"), |team| {
        app(TeamAppArgs { program, team })
    });
}

fn run(stations: u32, app: AppCommand) -> Report {
    let mut app = app.into_app(Placement::new(stations)).unwrap();
    run_local(&mut *app, stations as usize).unwrap()
}

#[test]
fn stencil_results_match_serial_results() {
    // The sizes cover more workers than rows, rows that are not page-aligned, a regular case and
    // zero iterations.
    for (side, iterations) in [(3, 4), (67, 20), (128, 7), (9, 0)] {
        check_program(AppCommand::Jacobi, JacobiOptions { side, iterations });
        let omega = 1.7;
        let over_relaxed = SorOptions {
            side,
            iterations,
            omega,
        };
        check_program(AppCommand::Sor, over_relaxed);
    }
}

#[test]
fn matmul_and_tsp_results_match_serial_results() {
    for side in [1, 2, 25, 130] {
        check_program(AppCommand::Matmul, MatmulOptions { side, seed: 3 });
    }
    for (cities, seed) in [(3, 1), (4, 2), (9, 5), (12, 4)] {
        check_program(AppCommand::Tsp, TspOptions { cities, seed });
    }
}

#[test]
fn splash_team_results_match_serial_results() {
    let seed = 3;
    for (side, block) in [(4, 4), (96, 8)] {
        check_program(AppCommand::Lu, LuOptions { side, block, seed });
    }
    for log_points in [2, 12] {
        check_program(AppCommand::Fft, FftOptions { log_points, seed });
    }
    for (count, below, radix) in [(5, 9, 16), (30_000, 1 << 19, 256)] {
        let options = RadixOptions {
            count,
            below,
            radix,
            seed,
        };
        check_program(AppCommand::Radix, options);
    }
}

#[test]
fn particle_results_match_serial_results() {
    let seed = 3;
    for (bodies, steps) in [(3, 1), (1500, 2)] {
        let options = BarnesOptions {
            bodies,
            steps,
            seed,
        };
        check_program(AppCommand::Barnes, options);
    }
    for (molecules, steps) in [(2, 1), (100, 2)] {
        let options = WaterOptions {
            molecules,
            steps,
            seed,
        };
        check_program(AppCommand::Water, options);
    }
}

#[test]
fn team_image_matches_task_based_image() {
    let directory = tempfile::tempdir().unwrap();
    let render = |name: &str, model| {
        let out = directory.path().join(name);
        let options = raytrace::Options {
            size: 1,
            width: Some(97),
            height: Some(61),
            samples: 1,
            model,
            ..raytrace::Options::new(&out)
        };
        let report = run(2, AppCommand::Raytrace(options));
        (report.fact("sha256").clone(), std::fs::read(out).unwrap())
    };
    let expected = render("tasks", None);
    for model in Consistency::ALL {
        assert!(render("team", Some(*model)) == expected, "{model}");
    }
}

#[test]
fn no_verify_skips_serial_run() {
    let team = TeamArguments {
        no_verify: true,
        ..TeamArguments::default()
    };
    let program = JacobiOptions {
        side: 20,
        iterations: 3,
    };
    let report = run(1, AppCommand::Jacobi(TeamAppArgs { program, team }));
    assert_eq!(report.verified, None);
    assert!(report.fact("serial_seconds").is_null());
}

#[test]
fn invalid_station_count_is_rejected() {
    for stations in [0, 1025, 10_000] {
        let app = AppCommand::Jacobi(TeamAppArgs::default());
        let result = app.into_app(Placement::new(stations));
        assert!(matches!(result, Err(AppError::Heap(_))), "{stations}");
    }
}

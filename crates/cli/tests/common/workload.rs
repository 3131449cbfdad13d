//! Runs an app from an observer station in the test process, so that the test can kill or stop page
//! servers and stations while the app runs.

use std::path::Path;
use std::time::Duration;

use clap::Parser;
use plurix::Station;
use plurix::net::Secret;
use plurix_apps::bank::{self, BankApp, Options};
use plurix_apps::team::Placement;
use plurix_apps::{App, AppCommand, Progress, Report};

use super::wait_for;

/// Builds a built-in app from the arguments that would follow `plurix run`.
pub(crate) fn parse_app(arguments: &str, placement: Placement) -> Box<dyn App> {
    #[derive(Parser)]
    #[command(no_binary_name = true)]
    struct CommandLine {
        #[command(subcommand)]
        app: AppCommand,
    }
    let line = CommandLine::try_parse_from(arguments.split_whitespace());
    line.unwrap().app.into_app(placement).unwrap()
}

/// A running app and the observer station that monitors it. Any station may execute its work.
pub(crate) struct Workload {
    app: Box<dyn App>,
    observer: Station,
    /// Whether the app is the bank, which runs until it is closed.
    is_bank: bool,
}

impl Workload {
    /// Starts the bank app with its default options. It runs until [`finish`](Self::finish).
    pub(crate) fn bank(address: &str, secret: Option<&Path>) -> Self {
        let options = Options {
            seconds: Some(Duration::from_secs(3600)),
            ..Options::default()
        };
        let bank = Box::new(BankApp::new(options).unwrap());
        Self {
            is_bank: true,
            ..Self::start(bank, address, secret)
        }
    }

    pub(crate) fn start(mut app: Box<dyn App>, address: &str, secret: Option<&Path>) -> Self {
        let mut options = plurix::Options::default();
        options.observer = true;
        options.credentials.secret = secret.map(|file| Secret::from_file(file).unwrap());
        let mut observer = Station::join(&address.parse().unwrap(), options).unwrap();
        app.setup(&mut observer).unwrap();
        Self {
            app,
            observer,
            is_bank: false,
        }
    }

    /// Waits for `count` more commits, which shows that the cluster makes progress.
    pub(crate) fn wait_for_commits(&mut self, count: u64) {
        let mut newest = || {
            self.observer.latest().unwrap();
            let newest = self.observer.transaction(|tx| Ok(tx.snapshot()));
            newest.unwrap().0
        };
        let goal = newest() + count;
        wait_for("progress", || (newest() >= goal).then_some(()));
    }

    pub(crate) fn progress(&mut self) -> Progress {
        self.observer.latest().unwrap();
        self.app.progress(&mut self.observer).unwrap()
    }

    /// Closes the bank if necessary, waits for the app to finish, and asserts that it verified its
    /// result. The timeout restarts whenever the app makes progress.
    pub(crate) fn finish(mut self) -> Report {
        if self.is_bank {
            bank::close(&mut self.observer).unwrap();
        }
        let mut done = 0;
        while wait_for("the app to make progress", || {
            let progress = self.app.progress(&mut self.observer).unwrap();
            let advanced = progress.done > done;
            done = progress.done;
            (progress.is_finished() || advanced).then_some(!progress.is_finished())
        }) {}
        let report = self.app.finish(&mut self.observer).unwrap();
        assert_eq!(report.verified, Some(true), "{report:?}");
        report
    }
}

//! A program that a member of the test sets up and finishes, so that the test can treat page server
//! and stations as it likes while the work is done.

use std::path::Path;
use std::time::Duration;

use plurix::Station;
use plurix::net::Secret;
use plurix_apps::bank::{self, BankApp, Options};
use plurix_apps::{App, Progress, Report};

use super::wait_for;

/// A program, and the observer that looks after it. Any station of the cluster works at it.
pub(crate) struct Workload {
    app: Box<dyn App>,
    observer: Station,
    /// Whether it must be closed.
    is_bank: bool,
}

impl Workload {
    /// A bank with eight tellers, open until the test [ends](Self::finish) it.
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

    /// Waits for so many more commits, which show that the work goes on.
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

    /// Closes the bank, if it is one, and waits for the end of the work, for as long as it goes on; the
    /// program's own check of its result must succeed.
    pub(crate) fn finish(mut self) -> Report {
        if self.is_bank {
            bank::close(&mut self.observer).unwrap();
        }
        let mut done = 0;
        while wait_for("progress towards the end of the work", || {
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

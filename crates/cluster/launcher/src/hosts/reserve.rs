//! The launcher's part in reserving the data directory: each agent acquires a
//! [`Lease`](crate::lease::Lease), because the launcher may not see the directory.

use std::collections::BTreeSet;
use std::time::Duration;

use super::connections::{Host, State};
use super::startup::{ANSWER_TIMEOUT, Startup};
use crate::error::{Result, bail};
use crate::event::Level;
use crate::lease::WAIT_MAX;
use crate::protocol::{Reply, Request};

impl Startup<'_, '_> {
    /// Reserves the data directory on all hosts that are up, and excludes the others.
    pub(super) fn reserve(&mut self) -> Result<()> {
        let Some(dir) = self.run.remote.dir.clone() else {
            return Ok(());
        };
        let (dir, run) = (dir.into(), self.lease);
        let recipients = self.send_all(&Request::Reserve { dir, run });
        let (started_at, mut reported) = (self.run.remote.clock.now(), BTreeSet::new());
        let mut is_complete = false;
        while !is_complete {
            let waited = self.run.poll(Duration::MAX)? - started_at;
            for index in &recipients {
                let answer = &mut self.run.remote.hosts[*index].answer;
                match answer.take_if(|it| !matches!(it, Reply::Reserved)) {
                    Some(Reply::InUse(error)) => bail!(Directory: "{error}"),
                    Some(Reply::Waiting(text)) if reported.insert(text.clone()) => {
                        self.run.view.print(Level::Warnings, text);
                    }
                    _ => {}
                }
            }
            let is_awaited = |host: &Host| host.state == State::Up && host.answer.is_none();
            is_complete = !recipients
                .iter()
                .any(|it| is_awaited(&self.run.remote.hosts[*it]))
                || waited > ANSWER_TIMEOUT + WAIT_MAX * u32::from(!reported.is_empty());
        }
        for host in &mut self.run.remote.hosts {
            if host.state == State::Up && host.answer.is_none() {
                host.exclude("its agent could not reserve --dir in time".to_owned());
            }
        }
        Ok(())
    }
}

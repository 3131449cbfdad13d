//! The recipients of the signals for signal-driven I/O.

use libc::SYS_fcntl;
use serde::{Deserialize, Serialize};

use super::Resource;
use super::open_files::OpenFile;
use crate::error::Result;
use crate::sys::abi::{F_GETOWN_EX, F_GETSIG, F_SETOWN_EX, F_SETSIG, FileOwner};
use crate::tracer::{Batch, Target};

/// The number, the owner and the signal of each descriptor that has an owner or a signal.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct AsyncIo(Vec<(u64, FileOwner, u64)>);

impl Resource for AsyncIo {
    fn capture(process: &mut Target<'_>) -> Result<Self> {
        if !process.program.observed.has_owners {
            return Ok(Self(Vec::new()));
        }
        let mut batch = Batch::default();
        let queries = Vec::from_iter(OpenFile::list(process.pid)?.iter().map(|it| {
            let (number, owner) = (it.number as u64, batch.put(&FileOwner::default()));
            batch.try_call(SYS_fcntl, &[number, F_GETOWN_EX as u64, owner]);
            let signal = batch.try_call(SYS_fcntl, &[number, F_GETSIG as u64]);
            (number, owner, signal)
        }));
        process.run(&mut batch)?;
        let read = |(number, owner, signal)| {
            let (owner, signal) = (batch.get(owner), batch.result(signal).unwrap_or(0));
            (owner != FileOwner::default() || signal != 0).then_some((number, owner, signal))
        };
        Ok(Self(queries.into_iter().filter_map(read).collect()))
    }

    fn restore(&self, process: &mut Target<'_>) -> Result<()> {
        const ACTION: &str = "restore signal-driven I/O";
        let mut batch = Batch::default();
        for &(number, owner, signal) in &self.0 {
            let owner = batch.put(&owner);
            batch.call(ACTION, SYS_fcntl, &[number, F_SETOWN_EX as u64, owner]);
            batch.call(ACTION, SYS_fcntl, &[number, F_SETSIG as u64, signal]);
        }
        process.run(&mut batch)
    }
}

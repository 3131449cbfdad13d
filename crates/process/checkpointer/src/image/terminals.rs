//! The pseudo-terminals whose two sides belong to the job.
//!
//! A restored job gets its own instance of `/dev/pts`, in which the terminals' names are free.
//! Queued data cannot be examined in place, so a capture reads it and writes it back.
//!
//! The *job* is the tree of processes that is checkpointed, and the *companion* is the process that
//! runs this code. *Input* is written to the master and read from the slave, and *output* flows the
//! other way. `readiness` returns the events that `poll(2)` reports for a side at present.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::time::{Duration, Instant};

use libc::{EXTPROC, ICANON, IEXTEN, IXON, O_CLOEXEC, O_NOCTTY, O_NONBLOCK, O_RDWR};
use libc::{VEOF, VLNEXT, VSTART, VSTOP};
use procfs_core::process::Stat;
use rustix::event::PollFlags;
use rustix::fs::OFlags;
use rustix::io::ioctl_fionread;
use serde::{Deserialize, Serialize};

use super::open_files::{Terminal, readiness};
use crate::container::nested_ids;
use crate::error::{Context as _, NAMESPACE_REMEDY, Result, unsupported};
use crate::procfs;
use crate::sys::abi::TerminalModes;
use crate::sys::descriptors::*;
use crate::sys::{Pid, namespaces};
use crate::tracer::translation::restored as restored_id;
use crate::tracer::{Batch, Events, Tracee};

pub(super) const SLAVE_MAJOR: u32 = 136;
/// The capacity of the line discipline. Further data waits in buffers whose capacity depends on
/// the sizes of past writes, so it might not fit again.
const QUEUE_BYTES: usize = 4095;
const CAPTURE: &str = "inspect a pseudo-terminal";
const RESTORE: &str = "restore a pseudo-terminal";

// The control characters with which saved input is typed again. Any distinct values will do, so
// each has its index in `TerminalModes::characters` as its value.
const END_OF_FILE_KEY: u8 = VEOF as u8;
const LITERAL_NEXT_KEY: u8 = VLNEXT as u8;
const STOP_KEY: u8 = VSTOP as u8;
const START_KEY: u8 = VSTART as u8;

/// The master sides by index.
pub(super) type Masters = BTreeMap<u32, File>;

/// The terminals by index.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Terminals(BTreeMap<u32, State>);

#[derive(Debug, Default, Serialize, Deserialize)]
struct State {
    modes: TerminalModes,
    window: [u16; 4],
    /// The complete lines of input in canonical mode. An empty line is an end-of-file.
    lines: Vec<Vec<u8>>,
    /// The remaining input.
    input: Vec<u8>,
    output: Vec<u8>,
    session: Option<Session>,
}

/// The session that a terminal controls.
#[derive(Debug, Serialize, Deserialize)]
struct Session {
    leader: Pid,
    foreground: Pid,
    /// The members that have no controlling terminal.
    detached: Vec<Pid>,
}

impl Session {
    /// Returns the session whose controlling terminal is `/dev/pts/{index}`, if any, given the
    /// `stats` of all processes of the job.
    fn find(index: u32, stats: &[Stat]) -> Option<Self> {
        let device = libc::makedev(SLAVE_MAJOR, index) as i32;
        let member = stats.iter().find(|stat| stat.tty_nr == device)?;
        // Members of the session may lack a controlling terminal, which `/proc` shows as 0.
        let is_detached = |stat: &&Stat| stat.session == member.session && stat.tty_nr == 0;
        Some(Self {
            leader: member.session,
            foreground: member.tpgid,
            detached: stats.iter().filter(is_detached).map(|it| it.pid).collect(),
        })
    }
}

/// Opens the slave side of terminal `index`, without making it the controlling terminal.
pub(super) fn open_slave(index: u32, flags: i32) -> io::Result<File> {
    let flags = OFlags::from_bits_retain((flags | O_NOCTTY | O_CLOEXEC) as u32);
    Ok(rustix::fs::open(format!("/dev/pts/{index}"), flags, 0.into())?.into())
}

impl Terminals {
    /// Captures the modes, the queued data and the session of each pseudo-terminal of a paused job.
    /// `sides` lists the master and slave sides that the job has open, and `processes` its process
    /// ids. Refuses the checkpoint unless the job has the master of each terminal.
    pub(super) fn capture<'a>(
        sides: &[Terminal],
        processes: impl Iterator<Item = &'a Pid>,
    ) -> Result<Self> {
        // Capture each terminal through its master.
        let mut terminals = BTreeMap::new();
        for side in sides {
            if let Terminal::Master(index, descriptor) = *side {
                // A restore needs its own instance of `/dev/pts`, to get the same index again.
                if !namespaces::are_permitted() {
                    return unsupported(format!("has a pseudo-terminal open{NAMESPACE_REMEDY}"));
                }
                let master = descriptor.duplicate().context(CAPTURE)?;
                let slave = open_checked_slave(&master, index, sides)?;
                terminals.insert(index, State::capture(&master, &slave).context(CAPTURE)?);
            }
        }

        // A slave without a captured terminal has its master outside the job.
        for side in sides {
            if let Terminal::Slave(index) = side
                && !terminals.contains_key(index)
            {
                return unsupported(format!("has the outside terminal /dev/pts/{index} open"));
            }
        }

        // Find the session that each terminal controls.
        if !terminals.is_empty() {
            let stats: Vec<Stat> = processes
                .map(|pid| procfs::stat(*pid))
                .collect::<Result<_>>()?;
            for (index, state) in &mut terminals {
                state.session = Session::find(*index, &stats);
            }
        }
        Ok(Self(terminals))
    }

    /// Iterates over the sessions, each with the index of its terminal.
    fn sessions(&self) -> impl Iterator<Item = (u32, &Session)> {
        let terminals = self.0.iter();
        terminals.filter_map(|(index, state)| Some((*index, state.session.as_ref()?)))
    }

    /// Makes the restored session `leader` acquire its former controlling terminal, if it had one.
    /// The other members can only inherit it. `leader` is the id in the checkpoint.
    pub(super) fn acquire(&self, events: &mut Events, leader: Pid) -> Result<()> {
        for (index, session) in self.sessions() {
            if session.leader == leader {
                inject_job_control(events, leader, index, JobControl::Acquire)?;
            }
        }
        Ok(())
    }

    /// Gives each controlling terminal its former foreground process group, and detaches the
    /// members of its session that had no controlling terminal. All process groups must exist.
    pub(super) fn restore_job_control(&self, events: &mut Events) -> Result<()> {
        for (index, session) in self.sessions() {
            // This fails if all members of the foreground group have exited. The error is ignored,
            // because no process is left to put in the foreground.
            let request = JobControl::SetForeground(session.foreground);
            let _ = inject_job_control(events, session.leader, index, request);
            for pid in &session.detached {
                inject_job_control(events, *pid, index, JobControl::Detach)?;
            }
        }
        Ok(())
    }

    /// Creates the job's pseudo-terminals in a new instance of `/dev/pts`, with their former
    /// indexes, modes and queued data. Returns their master sides by index.
    pub(super) fn restore(&self) -> Result<Masters> {
        let mut masters = Masters::new();
        let Some(&last) = self.0.keys().next_back() else {
            return Ok(masters);
        };
        namespaces::mount_terminals().context("mount /dev/pts")?;

        // The kernel assigns the lowest free index. So open all terminals up to the highest saved
        // index, and then close those that the job did not have.
        for index in 0..=last {
            let master = File::options().read(true).write(true).open("/dev/pts/ptmx");
            masters.insert(index, master.context(RESTORE)?);
        }
        masters.retain(|index, _| self.0.contains_key(index));

        for ((index, state), master) in self.0.iter().zip(masters.values()) {
            // Unlock the new terminal, so that its slave can be opened.
            TIOCSPTLCK.call(master, 0).context(RESTORE)?;
            TIOCSWINSZ.call(master, state.window).context(RESTORE)?;
            let slave = open_slave(*index, O_RDWR | O_NONBLOCK).context(RESTORE)?;
            state.fill(master, &slave).context(RESTORE)?;
        }
        Ok(masters)
    }
}

/// An `ioctl(2)` request on a terminal that a process can only make for itself or its own session.
#[derive(Clone, Copy)]
enum JobControl {
    /// Makes the terminal the controlling terminal of the caller's session.
    Acquire,
    /// Puts the process group that has this id in the checkpoint in the foreground.
    SetForeground(Pid),
    /// Gives up the caller's controlling terminal.
    Detach,
}

/// Makes the restored, stopped process that replaces `saved_pid` open `/dev/pts/{index}`, and make
/// the `request` on it.
fn inject_job_control(
    events: &mut Events,
    saved_pid: Pid,
    index: u32,
    request: JobControl,
) -> Result<()> {
    const NO_GROUP: Pid = 0;
    let pid = restored_id(saved_pid);
    let (code, group) = match request {
        JobControl::Acquire => (libc::TIOCSCTTY, NO_GROUP),
        JobControl::SetForeground(saved_group) => (
            libc::TIOCSPGRP,
            nested_ids::id_for(pid, restored_id(saved_group)),
        ),
        JobControl::Detach => (libc::TIOCNOTTY, NO_GROUP),
    };

    // A batch is a list of system calls, which `events.run` makes the process execute.
    let mut open = Batch::default();
    let path = open.put(format!("/dev/pts/{index}\0").as_bytes());
    let arguments = [libc::AT_FDCWD as u64, path, (O_RDWR | O_NOCTTY) as u64];
    let call = open.call(RESTORE, libc::SYS_openat, &arguments);
    events.run(Tracee::main(pid), &mut open)?;
    let slave = open.result(call).context(RESTORE)?;

    // The next calls need the descriptor's number, so they form a second batch.
    let mut batch = Batch::default();
    let group_pointer = batch.put(&group);
    batch.call(RESTORE, libc::SYS_ioctl, &[slave, code as _, group_pointer]);
    batch.call(RESTORE, libc::SYS_close, &[slave]);
    events.run(Tracee::main(pid), &mut batch)
}

/// Opens the slave side of pseudo-terminal `index`, so that a capture can read its queued data.
/// Refuses the checkpoint if that data could not be written back, or if the program would notice
/// the access. `sides` lists the terminal sides that the job has open.
fn open_checked_slave(master: &File, index: u32, sides: &[Terminal]) -> Result<File> {
    let refuse = |state| unsupported(format!("has a pseudo-terminal {state}"));
    if would_cause_hang_up(master, index, sides) {
        return refuse("whose slave side the job has not opened");
    }
    let Ok(slave) = open_slave(index, O_RDWR | O_NONBLOCK) else {
        return refuse("that is locked");
    };

    if !is_ordinary(master, &slave)? {
        return refuse("in packet or exclusive mode, or with a special line discipline");
    }

    // A side that is not writable has been stopped by flow control, or its buffers are full.
    let has_room = |side: &File, limit| {
        readiness(side).contains(PollFlags::OUT)
            && ioctl_fionread(side).is_ok_and(|unread| unread < limit as u64)
    };
    // The slave's count of unread input omits an incomplete line, so its limit is lower.
    if !has_room(master, QUEUE_BYTES) || !has_room(&slave, QUEUE_BYTES / 2) {
        return refuse("that is stopped or full");
    }
    Ok(slave)
}

/// Returns whether `master` would get a new hang-up if the companion opened and closed its slave.
/// That happens when the last descriptor of the slave is closed.
fn would_cause_hang_up(master: &File, index: u32, sides: &[Terminal]) -> bool {
    let job_has_slave_open = sides.contains(&Terminal::Slave(index));
    if job_has_slave_open {
        return false;
    }
    let is_already_hung_up = readiness(master).contains(PollFlags::HUP);
    !is_already_hung_up
}

/// Returns whether a pseudo-terminal uses none of the features that a checkpoint does not support:
/// packet mode, exclusive mode, a special line discipline, or line editing by the master's reader
/// (`EXTPROC`).
fn is_ordinary(master: &File, slave: &File) -> Result<bool> {
    // Each of these three values is 0 by default.
    let packet_mode = TIOCGPKT.get(master);
    let line_discipline = TIOCGETD.get(slave);
    let exclusive_mode = TIOCGEXCL.get(slave);
    let values = [packet_mode, line_discipline, exclusive_mode];
    let modes = TCGETS2.get(slave).context(CAPTURE)?;
    Ok(values.iter().all(|value| matches!(value, Ok(0))) && modes.local & EXTPROC == 0)
}

/// Returns the results of all reads that would not block.
fn drain(mut side: &File) -> io::Result<Vec<Vec<u8>>> {
    let mut reads = Vec::new();
    let mut buffer = [0; QUEUE_BYTES + 1];
    let has_data =
        |ready: PollFlags| ready.contains(PollFlags::IN) && !ready.contains(PollFlags::HUP);
    while has_data(readiness(side)) {
        let count = side.read(&mut buffer)?;
        reads.push(buffer[..count].to_vec());
    }
    Ok(reads)
}

/// Polls until `is_done`, for at most ten seconds. Input that is written to a pseudo-terminal takes
/// effect only after a kernel thread has passed it to the line discipline, so callers wait for that
/// effect.
fn wait_until(is_done: impl Fn() -> bool) -> io::Result<()> {
    let start = Instant::now();
    while !is_done() {
        if start.elapsed() > Duration::from_secs(10) {
            return Err(io::ErrorKind::TimedOut.into());
        }
        std::thread::sleep(Duration::from_micros(20));
    }
    Ok(())
}

impl State {
    /// Reads the modes, the window size and the queued data of a pseudo-terminal. The queues cannot
    /// be examined in place, so they are emptied and then filled again.
    fn capture(master: &File, slave: &File) -> io::Result<Self> {
        let mut state = Self {
            modes: TCGETS2.get(slave)?,
            window: TIOCGWINSZ.get(slave)?,
            ..Self::default()
        };
        if state.is_canonical() {
            // Each read returns one complete line.
            state.lines = drain(slave)?;
        } else {
            state.input = drain(slave)?.concat();
        }
        // Raw mode makes the remaining input readable: an incomplete line, or fewer bytes than
        // `VMIN`.
        TCSETS2.call(slave, state.raw_modes())?;
        state.input.extend(drain(slave)?.concat());
        state.output = drain(master)?.concat();
        // This puts the data back, and also restores the modes.
        state.fill(master, slave)?;
        Ok(state)
    }

    /// Returns whether the terminal delivers its input line by line.
    fn is_canonical(&self) -> bool {
        self.modes.local & ICANON != 0
    }

    /// Returns modes in which the terminal passes all data through unchanged.
    fn raw_modes(&self) -> TerminalModes {
        TerminalModes {
            control: self.modes.control,
            speeds: self.modes.speeds,
            ..TerminalModes::default()
        }
    }

    /// Returns modes with line editing, escaping and flow control, but without echo.
    fn typing_modes(&self) -> TerminalModes {
        let mut modes = self.raw_modes();
        modes.input = IXON;
        modes.local = ICANON | IEXTEN;
        modes.characters[VEOF] = END_OF_FILE_KEY;
        modes.characters[VLNEXT] = LITERAL_NEXT_KEY;
        modes.characters[VSTOP] = STOP_KEY;
        modes.characters[VSTART] = START_KEY;
        modes
    }

    /// Writes the saved output and input into the empty queues of a pseudo-terminal, and then sets
    /// its saved modes. The data was processed and echoed when it was first written, so the
    /// terminal is in raw mode meanwhile.
    fn fill(&self, mut master: &File, mut slave: &File) -> io::Result<()> {
        TCSETS2.call(slave, self.raw_modes())?;
        slave.write_all(&self.output)?;
        if !self.is_canonical() {
            master.write_all(&self.input)?;
            // The kernel processes input asynchronously, and must finish before the modes change.
            let readable_bytes = self.input.len().min(QUEUE_BYTES) as u64;
            wait_until(|| ioctl_fionread(slave) == Ok(readable_bytes))?;
        } else if !self.lines.is_empty() || !self.input.is_empty() {
            self.type_lines(master, slave)?;
        }
        TCSETS2.call(slave, self.modes).map(drop)
    }

    /// Writes the saved input of a terminal in canonical mode, as if a user typed it: the complete
    /// `self.lines`, and then the incomplete line `self.input`. Returns once the kernel has
    /// processed it. Writing in raw mode and switching afterwards would merge the lines.
    fn type_lines(&self, mut master: &File, slave: &File) -> io::Result<()> {
        TCSETS2.call(slave, self.typing_modes())?;
        for line in &self.lines {
            // A line without a newline was ended with the end-of-file character.
            let keys = match line.strip_suffix(b"\n") {
                Some(text) => keystrokes(text, b'\n'),
                None => keystrokes(line, END_OF_FILE_KEY),
            };
            master.write_all(&keys)?;
        }

        // Write the incomplete line. The kernel processes input asynchronously, so append the stop
        // character (like Ctrl-S): once it has made the slave unwritable, all earlier input has
        // been processed. Then undo it with the start character.
        master.write_all(&keystrokes(&self.input, STOP_KEY))?;
        wait_until(|| !readiness(slave).contains(PollFlags::OUT))?;
        master.write_all(&[START_KEY])?;
        wait_until(|| readiness(slave).contains(PollFlags::OUT))
    }
}

/// Returns the input that types `text` literally, and then `final_key` with its special meaning.
fn keystrokes(text: &[u8], final_key: u8) -> Vec<u8> {
    let escaped = text.iter().flat_map(|byte| [LITERAL_NEXT_KEY, *byte]);
    escaped.chain([final_key]).collect()
}

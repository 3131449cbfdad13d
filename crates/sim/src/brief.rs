//! Messages as the trace shows them: in one line, without the bytes of pages.

use std::fmt;

use plurix_wire::frame::Message;
use plurix_wire::message::peer::{
    Apart, FromCoordinator, Home, SequentialMessage, ToCoordinator, ToPeer, WeakMessage, Written,
};
use plurix_wire::message::recovery_line::LineAnswer;
use plurix_wire::message::{Changes, Item, PageRun, Request, ToLeader, ToStation};

use crate::trace::{Class, Life};

/// A message that the trace can show.
pub(crate) trait Told: Message {
    /// Writes it in one line.
    fn tell(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result;
    /// What it is about.
    fn class(&self) -> Class;
}

/// Shows a message when it is written, and costs nothing when it is not.
pub(crate) struct Brief<'a, M>(pub(crate) &'a M);

impl<M: Told> fmt::Display for Brief<'_, M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.tell(f)
    }
}

impl Told for ToLeader {
    fn tell(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self::Request(speaker, request) = self else {
            return tell_session(self, f);
        };
        let (life, generation) = (Life(speaker.incarnation), speaker.generation);
        let commit = match request {
            Request::Commit(commit) => commit,
            Request::Fetch { run, snapshot, .. } => {
                return write!(f, "{life} fetch {} at {snapshot}", Runs(&[*run]));
            }
            Request::Drop { pages } => return write!(f, "{life} drop {}", Runs(pages)),
            Request::Numbers(_) => return write!(f, "{life} numbers"),
            Request::Changes(changes) => {
                let Changes { through, writes } = changes;
                return write!(f, "{life} changes through {through} {writes:?}");
            }
            other => return write!(f, "{life} {other:?}"),
        };
        let (sequence, snapshot) = (commit.sequence, commit.snapshot);
        write!(f, "commit {life}{sequence} at {generation}{snapshot} reads")?;
        for read in &commit.reads {
            write!(f, " {}:{:x}", read.page, read.lines.0)?;
        }
        write!(f, " writes {:?}", commit.writes)
    }

    fn class(&self) -> Class {
        match self {
            Self::Join(_) | Self::Resume(_) => Class::Session,
            Self::Status | Self::Shutdown | Self::Checkpoint | Self::Ask(_) => Class::Session,
            Self::ChangeServers { .. } => Class::Session,
            Self::Copies(_) => Class::Page,
            Self::Request(_, request) => match request {
                Request::Commit(_) => Class::Commit,
                Request::Fetch { .. } | Request::Changes(_) => Class::Page,
                Request::Drop { .. } | Request::Latest => Class::Page,
                Request::Token { .. } | Request::ReturnToken => Class::Page,
                Request::Heartbeat
                | Request::Durable { .. }
                | Request::Watch
                | Request::Numbers(_) => Class::Beat,
                Request::Leave | Request::HangUp => Class::Session,
            },
            Self::RecoveryLine { .. } => Class::Page,
        }
    }
}

impl Told for ToStation {
    fn tell(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let batch = match self {
            Self::Batch(batch) => batch,
            Self::Welcome(welcome) => {
                let (station, life) = (welcome.station, Life(welcome.incarnation));
                let (term, generation) = (welcome.term, welcome.generation);
                let (through, count) = (welcome.through, welcome.members.len());
                return write!(
                    f,
                    "welcome {station} as {life}, {term} {generation}{through}, {count} members"
                );
            }
            Self::Refused(why) => return write!(f, "refused: {why}"),
            Self::RecoveryLine(LineAnswer::Pages(pages)) => {
                return write!(f, "pages of a line {}", Runs(&[pages.run]));
            }
            Self::Status(_)
            | Self::Stopping
            | Self::Checkpointed(_)
            | Self::RecoveryLine(_)
            | Self::Copies(_)
            | Self::Insight(_) => {
                return write!(f, "{self:?}");
            }
        };
        write!(f, "{} through {} [", batch.sequence, batch.through)?;
        for (index, item) in batch.items.iter().enumerate() {
            if index > 0 {
                f.write_str(", ")?;
            }
            tell_item(item, f)?;
        }
        f.write_str(if batch.last { "]." } else { "]…" })
    }

    fn class(&self) -> Class {
        let Self::Batch(batch) = self else {
            return Class::Session;
        };
        let has = |wanted: fn(&Item) -> bool| batch.items.iter().any(wanted);
        if has(|item| matches!(item, Item::Committed { .. } | Item::Refused { .. })) {
            Class::Commit
        } else if has(|item| matches!(item, Item::Page(_) | Item::Latest | Item::Token)) {
            Class::Page
        } else if batch.items.is_empty() {
            Class::Beat
        } else {
            Class::Stream
        }
    }
}

impl Told for ToPeer {
    fn tell(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Weak(message) => tell_weak(message, f),
            Self::Sequential(message) => tell_sequential(message, f),
            Self::ToCoordinator(ToCoordinator::Arrive(arrive)) => {
                let (interval, weak) = (arrive.interval, &arrive.weak);
                let (written, wanted) = (Runs(&weak.written), Runs(&weak.wanted));
                let sent = &weak.sent;
                write!(
                    f,
                    "at {interval}, wrote {written}, wants {wanted}, sent {sent:?}"
                )
            }
            Self::ToCoordinator(ToCoordinator::HandBack { locks, written }) => {
                write!(f, "hands back {locks:?}, wrote {}", Runs(written))
            }
            Self::FromCoordinator(FromCoordinator::Release(release)) => {
                write!(f, "behind {}, written", release.interval)?;
                for Written { run, sole } in &release.weak.written {
                    write!(f, " {}", Runs(&[*run]))?;
                    sole.map_or(Ok(()), |sole| write!(f, " by {sole} alone"))?;
                }
                let (moved, expected) = (Homes(&release.weak.moved), &release.weak.expected);
                write!(f, ", moved {moved}, sent {expected:?}")
            }
            Self::FromCoordinator(FromCoordinator::Grant { locks, written }) => {
                write!(f, "grants {locks:?}, written {}", Runs(written))
            }
            Self::Apart(Apart::Again(pages)) => write!(f, "again {}", Runs(&[pages.run])),
            other => write!(f, "{other:?}"),
        }
    }

    fn class(&self) -> Class {
        match self {
            Self::Weak(WeakMessage::Changes(_) | WeakMessage::Applied(_)) => Class::Stream,
            Self::Weak(_) | Self::Sequential(_) | Self::Apart(_) => Class::Page,
            Self::ToCoordinator(ToCoordinator::Add { .. })
            | Self::FromCoordinator(FromCoordinator::Added(_)) => Class::Beat,
            Self::ToCoordinator(_) | Self::FromCoordinator(_) => Class::Commit,
            Self::Leave | Self::GiveUp | Self::Heartbeat => Class::Session,
        }
    }
}

fn tell_weak(message: &WeakMessage, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    match message {
        WeakMessage::Claim { interval, run } => {
            write!(f, "claim {} in {interval}", Runs(&[*run]))
        }
        WeakMessage::Claimed(homes) => write!(f, "claimed {}", Homes(homes)),
        WeakMessage::Fetch {
            interval,
            run,
            subscription,
        } => {
            write!(f, "fetch {} in {interval}", Runs(&[*run]))?;
            match subscription.times {
                0 => Ok(()),
                times => write!(f, ", then {times} times"),
            }
        }
        WeakMessage::Pages { pages, .. } if pages.bytes.is_empty() => {
            write!(f, "zeros {}", Runs(&[pages.run]))
        }
        WeakMessage::Pages { pages, .. } => write!(f, "pages {}", Runs(&[pages.run])),
        WeakMessage::Changes(changes) => {
            write!(f, "changes of {}: {:?}", changes.interval, changes.diffs)
        }
        WeakMessage::Applied(count) => write!(f, "applied {count}"),
    }
}

fn tell_sequential(message: &SequentialMessage, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    match message {
        SequentialMessage::Want(want) => {
            let (asker, interval, run) = (want.asker, want.interval, Runs(&[want.run]));
            let purpose = if want.stores { "own" } else { "load" };
            write!(f, "{asker} wants to {purpose} {run} in {interval}")
        }
        SequentialMessage::Copies(pages) => write!(f, "copies of {}", Runs(&[pages.run])),
        SequentialMessage::Renewed(pages) => write!(f, "copies anew of {}", Runs(&[pages.run])),
        SequentialMessage::Grant(grant) => {
            let (run, content) = (Runs(&[grant.pages.run]), grant.content);
            let copies: Vec<u16> = grant.copies.iter().map(|rank| rank.0).collect();
            write!(f, "grants {run}, {content:?}, copies at {copies:?}")
        }
        SequentialMessage::Drop { run, heir } => write!(f, "drop {} for {heir}", Runs(&[*run])),
        SequentialMessage::Dropped(run) => write!(f, "dropped {}", Runs(&[*run])),
    }
}

/// Where pages are kept.
struct Homes<'a>(&'a [Home]);

impl fmt::Display for Homes<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str("nothing");
        }
        for (index, home) in self.0.iter().enumerate() {
            let comma = if index > 0 { "," } else { "" };
            write!(f, "{comma}{} to {}", Runs(&[home.run]), home.rank)?;
        }
        Ok(())
    }
}

fn tell_session(message: &ToLeader, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    match message {
        ToLeader::Join(join) => match join.station {
            Some(station) => write!(f, "join as {station}"),
            None => f.write_str("join"),
        },
        ToLeader::Resume(resume) => {
            let (life, pages) = (Life(resume.incarnation), Runs(&resume.pages));
            let (generation, through) = (resume.generation, resume.through);
            write!(f, "resume {life} at {generation}{through} with {pages}")
        }
        other => write!(f, "{other:?}"),
    }
}

/// Runs of pages, as `p3` or `p3-p5`.
struct Runs<'a>(&'a [PageRun]);

impl fmt::Display for Runs<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str("no pages");
        }
        for (index, run) in self.0.iter().enumerate() {
            let comma = if index > 0 { "," } else { "" };
            write!(f, "{comma}{}", run.first)?;
            if run.count > 1 {
                write!(f, "-p{}", u64::from(run.first.0) + u64::from(run.count) - 1)?;
            }
        }
        Ok(())
    }
}

fn tell_item(item: &Item, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    match item {
        Item::Committed { sequence, number } => write!(f, "{sequence}={number}"),
        Item::Refused { sequence, .. } => write!(f, "{sequence} refused"),
        Item::Delta(delta) => write!(f, "delta {}", delta.number),
        Item::Page(page) => write!(f, "page {} {}..{}", page.page, page.base, page.held_from),
        Item::Lines(lines) => write!(f, "lines {} {:?}", lines.number, lines.writes),
        Item::Invalidated(runs) => write!(f, "invalidated {}", Runs(runs)),
        Item::Recall(runs) => write!(f, "recall {}", Runs(runs)),
        Item::Taken => f.write_str("taken"),
        Item::Latest => f.write_str("latest"),
        Item::Token => f.write_str("token"),
        Item::Joined(member) => write!(f, "joined {}", Life(member.incarnation)),
        Item::Left(incarnation) => write!(f, "left {}", Life(*incarnation)),
    }
}

//! Update transactions are strictly serializable in commit-number order. Each could have run
//! atomically at its commit number, and none precedes a commit that was acknowledged before it
//! began.
//!
//! Source: Papadimitriou, "The serializability of concurrent database updates", JACM 1979; Herlihy
//! and Wing, "Linearizability", TOPLAS 1990. The commit numbers fix the order, so one pass over the
//! reads suffices.

use plurix_wire::{CACHE_LINE_BYTES, CacheLineNumber};

use super::{Attempt, CommitPoint, Model, Result, require};

const ORACLE: &str = "strict serializability";

/// Checks an attempt that was acknowledged as commit `at` in its station's generation.
pub fn check_commit(model: &Model, attempt: &Attempt, at: CommitPoint) -> Result<()> {
    check_serial_position(model, attempt, at)?;
    check_no_extra_writes(model, attempt, at)
}

/// Like [`check_commit`], but allows the commit to contain writes that `attempt` does not list,
/// such as the library's own data in the heap.
pub fn check_serial_position(model: &Model, attempt: &Attempt, at: CommitPoint) -> Result<()> {
    require!(
        at > attempt.acknowledged_before,
        "commit {at} began after {} was acknowledged",
        attempt.acknowledged_before
    );
    let logged = model.commit(at);
    require!(
        logged.is_some_and(|logged| Some(logged.id) == attempt.id),
        "{:?} was acknowledged as {at}, where the log has {:?}",
        attempt.id,
        logged.map(|logged| logged.id)
    );
    for range in &attempt.reads {
        let lines =
            range.start / CACHE_LINE_BYTES as u64..=(range.end - 1) / CACHE_LINE_BYTES as u64;
        for line in lines.map(CacheLineNumber) {
            let writer = model.last_writer(line, at);
            require!(
                writer <= attempt.at.number,
                "commit {at} read {line} at {}, but {writer} wrote it before {at}",
                attempt.at
            );
        }
    }
    for (&offset, &byte) in &attempt.writes {
        let found = model.byte(offset, at);
        require!(
            found == byte,
            "commit {at} wrote {byte} at offset {offset:#x}, but the log has {found}"
        );
    }
    Ok(())
}

/// Checks that every logged byte that the program did not write has its previous value.
fn check_no_extra_writes(model: &Model, attempt: &Attempt, at: CommitPoint) -> Result<()> {
    let before = at.previous();
    let logged = model.commit(at).into_iter();
    for section in logged.flat_map(|logged| logged.writes.sections()) {
        for extent in section.extents() {
            for (index, byte) in extent.bytes.iter().enumerate() {
                let offset = section.page().offset() + u64::from(extent.offset) + index as u64;
                require!(
                    attempt.writes.contains_key(&offset) || model.byte(offset, before) == *byte,
                    "commit {at} changed offset {offset:#x}, which its program did not write"
                );
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::testing::{assert_violation, at, id, model};
    use super::*;

    /// Returns an attempt that read the first cache line at commit 1 and wrote offset 128 as commit
    /// 3.
    fn attempt() -> Attempt {
        Attempt {
            at: at(0, 1),
            acknowledged_before: at(0, 1),
            reads: std::iter::once(0..8).collect(),
            writes: (128..136).map(|offset| (offset, 3)).collect(),
            id: Some(id(3)),
            ..Attempt::default()
        }
    }

    #[test]
    fn accepts_serializable_commit() {
        let model = model(&[(0, 1), (64, 2), (128, 3)]);
        assert_eq!(check_commit(&model, &attempt(), at(0, 3)), Ok(()));
    }

    #[test]
    fn detects_read_overwritten_before_commit() {
        let model = model(&[(0, 1), (56, 2), (128, 3)]);
        let verdict = check_commit(&model, &attempt(), at(0, 3));
        assert_violation(verdict, "wrote it before");
    }

    #[test]
    fn detects_real_time_order_violation() {
        let model = model(&[(0, 1), (64, 2), (128, 3)]);
        let mut late = attempt();
        late.acknowledged_before = at(0, 3);
        assert_violation(check_commit(&model, &late, at(0, 3)), "began after");
    }

    #[test]
    fn detects_acknowledgment_with_wrong_number() {
        let model = model(&[(0, 1), (64, 2), (128, 3)]);
        let check = |number| check_commit(&model, &attempt(), at(0, number));
        assert_violation(check(2), "the log has");
        assert_violation(check(4), "the log has None");
    }

    #[test]
    fn detects_logged_bytes_that_program_did_not_write() {
        let wrong = model(&[(0, 1), (64, 2), (128, 4)]);
        assert_violation(check_commit(&wrong, &attempt(), at(0, 3)), "wrote 3");
        let right = model(&[(0, 1), (64, 2), (128, 3)]);
        let mut less = attempt();
        less.writes.retain(|offset, _| *offset < 132);
        assert_violation(check_commit(&right, &less, at(0, 3)), "did not write");
    }
}

//! The entries of a transactional outbox are delivered at least once, in order and without gaps. A
//! delivered entry is never rolled back.
//!
//! A station that was wrongly declared failed may briefly deliver concurrently with its successor.
//! Duplicates may therefore arrive in any order, but no entry is delivered before all of its
//! predecessors.
//!
//! Source: the guarantees in the documentation of `plurix::outbox`.

use super::{Result, fail, require};

const ORACLE: &str = "outbox";

/// The values of the delivered entries, starting with entry 1.
#[derive(Debug, Default)]
pub(crate) struct Outbox(Vec<u64>);

impl Outbox {
    /// Checks the delivery of entry `number`, which `value` identifies uniquely.
    pub(crate) fn on_delivery(&mut self, number: u64, value: u64) -> Result<()> {
        let delivered = self.0.len() as u64;
        require!(
            (1..=delivered + 1).contains(&number),
            "entry {number} was delivered when {delivered} entries had been delivered"
        );
        if number > delivered {
            self.0.push(value);
        }
        let before = self.0[number as usize - 1];
        require!(
            before == value,
            "entry {number} was delivered as {before:#x}, and again as {value:#x}"
        );
        Ok(())
    }

    /// Checks at the end of the run that exactly the entries that the heap records as `pushed` were
    /// delivered.
    pub(crate) fn check_complete(&self, pushed: &[u64]) -> Result<()> {
        let (delivered, count) = (self.0.len(), pushed.len());
        if let Some(index) = self.0.iter().zip(pushed).position(|(a, b)| a != b) {
            fail!("entry {} was delivered and then rolled back", index + 1);
        }
        require!(
            delivered == count,
            "{delivered} entries were delivered, but {count} were pushed"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::assert_violation;
    use super::*;

    fn deliver_all(entries: &[(u64, u64)]) -> Result<Outbox> {
        let mut outbox = Outbox::default();
        let mut entries = entries.iter();
        entries.try_for_each(|(number, value)| outbox.on_delivery(*number, *value))?;
        Ok(outbox)
    }

    #[test]
    fn detects_out_of_order_delivery() {
        assert!(deliver_all(&[(1, 7), (2, 8), (1, 7), (2, 8), (3, 9)]).is_ok());
        assert_violation(deliver_all(&[(2, 8)]), "was delivered when 0");
        assert_violation(deliver_all(&[(1, 7), (3, 9)]), "was delivered when 1");
        assert_violation(deliver_all(&[(0, 7)]), "was delivered when 0");
    }

    #[test]
    fn detects_rollback_of_delivered_entry() {
        assert_violation(deliver_all(&[(1, 7), (1, 8)]), "and again as");
        let outbox = deliver_all(&[(1, 7), (2, 8)]).expect("in order");
        assert_eq!(outbox.check_complete(&[7, 8]), Ok(()));
        assert_violation(outbox.check_complete(&[7, 9]), "rolled back");
        assert_violation(outbox.check_complete(&[7]), "were pushed");
    }

    #[test]
    fn detects_undelivered_entry() {
        let outbox = deliver_all(&[(1, 7)]).expect("in order");
        assert_violation(outbox.check_complete(&[7, 8]), "were pushed");
    }
}

//! What the world outside was told by way of an outbox: in order, without gaps, nothing of it taken
//! back, and in the end all of it. An entry may come again.
//!
//! Who was taken for dead may deliver beside its successor for a moment. So what is told again need
//! not follow what was told last; but nothing comes before all that precedes it.
//!
//! Source: `plurix::outbox`, "What is promised".

use super::{Violation, demand};

const ORACLE: &str = "outbox";

/// What was told, by the numbers of the entries, from 1.
#[derive(Debug, Default)]
pub(crate) struct Outbox(Vec<u64>);

impl Outbox {
    /// An entry is delivered, which stands for `value` and no other does.
    pub(crate) fn on_delivery(&mut self, number: u64, value: u64) -> Result<(), Violation> {
        let delivered = self.0.len() as u64;
        demand!(
            (1..=delivered + 1).contains(&number),
            "entry {number} was delivered when {delivered} had been"
        );
        if number > delivered {
            self.0.push(value);
        }
        let before = self.0[number as usize - 1];
        demand!(
            before == value,
            "entry {number} was delivered as {before:#x}, and again as {value:#x}"
        );
        Ok(())
    }

    /// In the end, these are the entries that were pushed, as the heap has it.
    pub(crate) fn check_complete(&self, pushed: &[u64]) -> Result<(), Violation> {
        let (delivered, count) = (self.0.len(), pushed.len());
        let differs = self.0.iter().zip(pushed).position(|(a, b)| a != b);
        demand!(
            differs.is_none(),
            "entry {} was delivered and taken back",
            differs.unwrap_or(0) + 1
        );
        demand!(
            delivered == count,
            "{delivered} entries were delivered, and {count} were pushed in the end"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::assert_violation;
    use super::*;

    fn deliver_all(entries: &[(u64, u64)]) -> Result<Outbox, Violation> {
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
        assert_violation(outbox.check_complete(&[7, 9]), "taken back");
        assert_violation(outbox.check_complete(&[7]), "were pushed");
    }

    #[test]
    fn detects_undelivered_entry() {
        let outbox = deliver_all(&[(1, 7)]).expect("in order");
        assert_violation(outbox.check_complete(&[7, 8]), "were pushed");
    }
}

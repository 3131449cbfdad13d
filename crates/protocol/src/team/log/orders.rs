//! The one order that a team follows, made of what its stations know.
//!
//! Each station knows a beginning of the lost team's order, and behind that what its own workers have received. The longest
//! beginning comes first, then what is left of each station's own. None of these rests on another station's: for that the
//! coordinator would have had to hear of it, and would have told.

use plurix_wire::message::peer::{Order, Orders, RECEIPTS_MAX, Receipt};

/// Returns an order for each phase, of which the last list is open; nothing if they are too long, or no station's.
pub(super) fn merge(brought: Vec<Orders>) -> Option<Vec<Order>> {
    let ends: Vec<End> = brought.iter().map(End::of).collect::<Option<_>>()?;
    let (longest, end) = brought.iter().zip(&ends).max_by_key(|(_, end)| **end)?;
    let mut merged = longest.phases.clone();
    let open = merged.last_mut()?.last_mut()?;
    for (orders, own_end) in brought.iter().zip(&ends) {
        // Who was at an earlier barrier has told all before that opened.
        if own_end.barrier == end.barrier {
            let left = without(&orders.own, &open[own_end.receipts..]);
            open.extend_from_slice(left);
        }
    }
    (open.len() <= RECEIPTS_MAX).then_some(merged)
}

/// How far a station knows the order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct End {
    /// Phases, and lists in the last of them.
    barrier: (usize, usize),
    receipts: usize,
}

impl End {
    fn of(orders: &Orders) -> Option<Self> {
        let phases = &orders.phases;
        let last = phases
            .last()
            .filter(|_| !phases.iter().any(Vec::is_empty))?;
        Some(Self {
            barrier: (phases.len(), last.len()),
            receipts: last.last()?.len(),
        })
    }
}

/// What is left of a station's own receipts when those are taken that others know already.
fn without<'o>(own: &'o [Receipt], known: &[Receipt]) -> &'o [Receipt] {
    known.iter().fold(own, |own, receipt| match own {
        [first, rest @ ..] if first == receipt => rest,
        _ => own,
    })
}

#[cfg(test)]
mod tests {
    use plurix_wire::SyncId;
    use plurix_wire::message::peer::Received;

    use super::*;

    fn locks(workers: &[u32]) -> Vec<Receipt> {
        let received = Received::Lock(SyncId(1));
        let receipt = |worker: &u32| Receipt {
            worker: *worker,
            received,
        };
        workers.iter().map(receipt).collect()
    }

    /// Of a station in the first phase.
    fn knows(lists: &[&[u32]], own: &[u32]) -> Orders {
        Orders {
            phases: vec![lists.iter().map(|list| locks(list)).collect()],
            own: locks(own),
        }
    }

    #[test]
    fn each_receipt_is_there_once_whoever_knows_it() {
        let brought = vec![
            knows(&[&[9], &[0]], &[0, 0, 0]),
            knows(&[&[9], &[0, 0, 9, 0, 1]], &[1]),
            knows(&[&[]], &[9]),
        ];
        let all = knows(&[&[9], &[0, 0, 9, 0, 1, 0, 1]], &[]);
        assert_eq!(merge(brought), Some(all.phases));
    }

    #[test]
    fn what_no_station_brings_is_not_followed() {
        assert_eq!(merge(Vec::new()), None);
        assert_eq!(merge(vec![Orders::default()]), None);
        assert_eq!(merge(vec![knows(&[], &[1])]), None);
        assert_eq!(merge(vec![knows(&[&[1]], &[2; RECEIPTS_MAX])]), None);
    }
}

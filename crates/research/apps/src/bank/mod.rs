//! Bank benchmark: concurrent clients transfer money between accounts, which tests the atomicity
//! and isolation of transactions.
//!
//! Each transfer is a pure function of the seed, the client number and the client's sequence
//! number. The sequence number is stored in the heap and incremented in the same transaction as the
//! transfer, so a failed client resumes from that number alone. At every commit, the balances sum
//! to the initial total and no account is overdrawn.
//!
//! This module defines the transfers. [`BankApp`] executes them on the shared heap.

mod app;
mod splitmix;

use plurix::plain;

use crate::app::InvalidOption;

pub use app::{BankApp, Options, close, register};
pub use splitmix::SplitMix64;

/// The parameters of a bank.
#[plain]
#[derive(Debug, PartialEq, Eq)]
struct BankOptions {
    /// Number of accounts, at least 2. Fewer accounts cause more conflicts.
    accounts: u64,
    /// Initial balance of each account.
    initial_balance: u64,
    /// Maximum amount of one transfer, at least 1.
    max_amount: u64,
    /// Random seed for the transfers.
    seed: u64,
}

/// A transfer between two accounts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Transfer {
    /// Index of the debited account.
    from: u64,
    /// Index of the credited account. Never equal to `from`.
    to: u64,
    /// The amount, at least 1.
    amount: u64,
}

/// A bank with validated parameters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Bank(BankOptions);

impl Bank {
    /// Validates `options`.
    fn new(options: BankOptions) -> Result<Self, InvalidOption> {
        let (accounts, balance) = (options.accounts, options.initial_balance);
        InvalidOption::check_range("--accounts", accounts, 2..=u64::MAX / balance.max(1))?;
        InvalidOption::check_range("--amount-max", options.max_amount, 1..=u64::MAX)?;
        Ok(Self(options))
    }

    /// Returns the sum of all balances, which is invariant.
    fn total(&self) -> u64 {
        self.0.accounts * self.0.initial_balance
    }

    /// Returns transfer number `sequence` of `client`. Does not depend on any other transfer.
    fn transfer(&self, client: u64, sequence: u64) -> Transfer {
        let mut generator = SplitMix64::new(self.0.seed);
        for word in [client, sequence] {
            generator = SplitMix64::new(generator.next_u64() ^ word);
        }
        let from = generator.next_below(self.0.accounts);
        let distance = 1 + generator.next_below(self.0.accounts - 1);
        let to = (u128::from(from) + u128::from(distance)) % u128::from(self.0.accounts);
        Transfer {
            from,
            to: to as u64,
            amount: 1 + generator.next_below(self.0.max_amount),
        }
    }
}

impl Transfer {
    /// Returns the balances of `from` and `to` after the transfer, or `None` if `from` has
    /// insufficient funds.
    ///
    /// # Panics
    /// If the balance of `to` overflows. The total of a [`Bank`] fits in 64 bits, so this indicates
    /// corrupt balances.
    fn apply(&self, from_balance: u64, to_balance: u64) -> Option<(u64, u64)> {
        let from_after = from_balance.checked_sub(self.amount)?;
        let to_after = to_balance.checked_add(self.amount);
        let to_after = to_after.expect("balance exceeds the bank's total");
        Some((from_after, to_after))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn invalid_options_are_rejected() {
        for (accounts, max_amount, expected) in [
            (1, 100, "--accounts"),
            (1000, 0, "--amount-max"),
            (u64::MAX, 100, "--accounts"),
        ] {
            let options = BankOptions {
                accounts,
                initial_balance: 2,
                max_amount,
                seed: 1,
            };
            assert_eq!(Bank::new(options).unwrap_err().option, expected);
        }
    }

    #[test]
    fn transfers_preserve_total_balance() {
        let options = BankOptions {
            accounts: 10,
            initial_balance: 50,
            max_amount: 40,
            seed: 3,
        };
        let bank = Bank::new(options).unwrap();
        let mut balances = [50; 10];
        let mut rejected = 0;
        for round in 0..1000 {
            let transfer = bank.transfer(round % 4, round / 4);
            let (from, to) = (transfer.from as usize, transfer.to as usize);
            match transfer.apply(balances[from], balances[to]) {
                Some(after) => (balances[from], balances[to]) = after,
                None => rejected += 1,
            }
            assert_eq!(balances.iter().sum::<u64>(), bank.total());
        }
        assert!(rejected > 0 && rejected < 1000 && balances != [50; 10]);
    }

    proptest! {
        #[test]
        fn transfers_are_valid_and_repeatable(
            accounts in 2u64.., max_amount in 1u64.., seed: u64, client: u64, sequence: u64,
        ) {
            let options = BankOptions { accounts, initial_balance: 1, max_amount, seed };
            let bank = Bank::new(options).unwrap();
            let transfer = bank.transfer(client, sequence);
            prop_assert!(transfer.from < accounts && transfer.to < accounts);
            prop_assert_ne!(transfer.from, transfer.to);
            prop_assert!((1..=max_amount).contains(&transfer.amount));
            prop_assert_eq!(transfer, bank.transfer(client, sequence));
        }

        #[test]
        fn transfers_differ_by_client_and_sequence(seed: u64, n in 0u64..1000) {
            let accounts = 1 << 60;
            let bank = Bank::new(BankOptions { accounts, initial_balance: 1, max_amount: 9, seed });
            let bank = bank.unwrap();
            prop_assert_ne!(bank.transfer(n, n), bank.transfer(n + 1, n));
            prop_assert_ne!(bank.transfer(n, n), bank.transfer(n, n + 1));
        }
    }
}

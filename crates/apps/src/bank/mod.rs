//! A bank whose tellers move money between accounts: the program whose result shows at once
//! whether transactions are what they promise to be.
//!
//! Every teller draws its transfers from its own seed, and each transfer is a function of (seed,
//! teller, step) alone. A teller that died is therefore replaced by one that only needs to know the
//! step, which lives in the heap and moves with the same transaction as the money. At any commit,
//! the balances sum to what the bank began with, and none is ever overdrawn.
//!
//! The rules are here; [`BankApp`] plays them on the shared heap.

mod app;
mod splitmix;

use plurix::plain;

use crate::app::InvalidOption;

pub use app::{BankApp, Options, close, register};
pub use splitmix::SplitMix64;

/// What a bank is made of.
#[plain]
#[derive(Debug, PartialEq, Eq)]
pub struct BankOptions {
    /// Number of accounts, at least 2. Few accounts mean many conflicts.
    pub accounts: u64,
    /// What each account holds in the beginning.
    pub initial_balance: u64,
    /// The largest amount of one transfer, at least 1.
    pub max_amount: u64,
    /// Chooses the transfers.
    pub seed: u64,
}

impl Default for BankOptions {
    fn default() -> Self {
        Self {
            accounts: 1000,
            initial_balance: 1000,
            max_amount: 100,
            seed: 1,
        }
    }
}

/// Money that moves from one account to another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Transfer {
    /// Index of the account that pays.
    pub from: u64,
    /// Index of the account that is paid; never `from`.
    pub to: u64,
    /// How much; at least 1.
    pub amount: u64,
}

/// A bank that was found possible.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bank(BankOptions);

impl Bank {
    /// Checks `options`.
    pub fn new(options: BankOptions) -> Result<Self, InvalidOption> {
        let (accounts, balance) = (options.accounts, options.initial_balance);
        InvalidOption::check_range("--accounts", accounts, 2..=u64::MAX / balance.max(1))?;
        InvalidOption::check_range("--amount-max", options.max_amount, 1..=u64::MAX)?;
        Ok(Self(options))
    }

    /// The options that the bank was made with.
    #[must_use]
    pub fn options(&self) -> &BankOptions {
        &self.0
    }

    /// The sum of all balances, at any time.
    #[must_use]
    pub fn total(&self) -> u64 {
        self.0.accounts * self.0.initial_balance
    }

    /// The transfer that `client` makes at its `step`, independent of all others.
    #[must_use]
    pub fn transfer(&self, client: u64, sequence: u64) -> Transfer {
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
    /// The balances of `from` and `to` after the transfer, or `None` if `from` holds too little.
    ///
    /// # Panics
    /// If `to` would hold more than 64 bits: the sum of a [`Bank`] fits, so balances that do not
    /// are corrupt.
    #[must_use]
    pub fn apply(&self, from_balance: u64, to_balance: u64) -> Option<(u64, u64)> {
        let from_after = from_balance.checked_sub(self.amount)?;
        let to_after = to_balance
            .checked_add(self.amount)
            .expect("balances exceed the bank's sum");
        Some((from_after, to_after))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn invalid_options_are_rejected() {
        let valid = BankOptions::default();
        for (options, expected) in [
            (
                BankOptions {
                    accounts: 1,
                    ..valid
                },
                "--accounts",
            ),
            (
                BankOptions {
                    max_amount: 0,
                    ..valid
                },
                "--amount-max",
            ),
            (
                BankOptions {
                    accounts: u64::MAX,
                    initial_balance: 2,
                    ..valid
                },
                "--accounts",
            ),
        ] {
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

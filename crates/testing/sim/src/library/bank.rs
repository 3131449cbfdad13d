//! Workload of transfers between accounts. Every commit preserves the total balance, so a
//! transaction that reads all accounts must always find that total.

use plurix::{Ptr, Result, Station};

use super::program::Program;
use super::report::{Env, RecordedTx};
use crate::random::Random;

const ORACLE: &str = "bank";
const ROOT: &str = "accounts";
const ACCOUNTS: usize = 48;
/// Initial balance of each account.
const BALANCE: u64 = 1_000;

/// A program that makes transfers and audits the total.
#[derive(Debug)]
pub(super) struct Bank;

/// Returns the accounts, creating them on first use.
fn accounts(recorded: &mut RecordedTx<'_, '_>) -> Result<Ptr<[u64]>> {
    recorded.root(ROOT, &[BALANCE; ACCOUNTS])
}

fn audit(station: &mut Station, env: &Env) -> Result<()> {
    let (sum, at) = env.transaction(station, |recorded| {
        let accounts = accounts(recorded)?;
        let sum = recorded.slice(accounts)?.iter().sum::<u64>();
        Ok((sum, recorded.tx.snapshot()))
    })?;
    let message = format_args!("wrong total balance {sum} at {at}");
    env.require(sum == BALANCE * ACCOUNTS as u64, ORACLE, message);
    Ok(())
}

impl Program for Bank {
    fn step(&mut self, station: &mut Station, env: &Env, random: &mut Random) -> Result<()> {
        if random.chance(20) {
            return audit(station, env);
        }
        let [from, to] = [0; 2].map(|_| random.index(ACCOUNTS));
        let amount = random.within(1..100);
        let aborts = random.chance(5);
        let think = env.think_time(random, 30);
        env.transaction(station, |recorded| {
            let accounts = accounts(recorded)?;
            let account = |index| accounts.get(index).expect("an index below the length");
            let balance = recorded.get(account(from))?;
            if balance < amount || from == to {
                return Ok(());
            }
            recorded.set(account(from), balance - amount)?;
            env.maybe_think(think);
            recorded.add(account(to), amount)?;
            if aborts {
                return Err(recorded.tx.abort("deliberate abort"));
            }
            Ok(())
        })
    }

    fn final_check(&mut self, station: &mut Station, env: &Env) -> Result<()> {
        audit(station, env)
    }
}

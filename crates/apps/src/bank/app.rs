//! The bank on the heap: each transfer is a transaction, each teller an activity, and auditors add
//! up all accounts while the money moves.
//!
//! ```text
//!  root "bank" ─► Books ─┬─► accounts   one a line: only transfers of the same account conflict
//!                        └─► tellers    one a line: the step that comes next, and some counts
//! ```
//!
//! A transfer changes two accounts and the teller's step together. So a teller that dies leaves its
//! successor nothing to find out: it begins with the step that it finds. Not even two tellers of
//! the same number could make a transfer twice.
//!
//! A bank that is open for a time has a word in the heap that closes it. Each transfer reads it, so
//! closing conflicts with every transfer under way, and none is made after it.

use std::time::{Duration, Instant};

use plurix::task::{Done, Task, TaskContext};
use plurix::{Ptr, Result, Station, Transaction, plain};
use zerocopy::IntoBytes;

use super::{Bank, BankOptions};
use crate::app::{App, AppError, Progress, Report};
use crate::run_record::{self, Fingerprint, RunRecord};

/// A teller audits before every so many transfers.
const AUDIT_INTERVAL: u64 = 1000;

/// Options of the bank.
#[derive(Debug, Clone, PartialEq, Eq, clap::Args)]
#[command(after_help = "Examples:
  plurix run bank --stations 3 --kill 2@1s
  plurix run bank --stations 4 --accounts 10 --tellers 16       (nearly every transfer conflicts)
  plurix run bank --stations 2 --accounts 100000 --transfers 10000
  plurix run bank --stations 3 --seconds 30")]
pub struct Options {
    /// Number of accounts, at least 2; few make many conflicts
    #[arg(long, value_name = "N", default_value_t = 1000,
          value_parser = clap::value_parser!(u64).range(..=1_000_000))]
    pub accounts: u64,
    /// Number of tellers; each is an activity that one station runs
    #[arg(long, value_name = "N", default_value_t = 8,
          value_parser = clap::value_parser!(u64).range(1..=10_000))]
    pub tellers: u64,
    /// Transfers that each teller makes [default: 50000, unless --seconds is given]
    #[arg(long, value_name = "N", conflicts_with = "seconds")]
    pub transfers: Option<u64>,
    /// Be open for so long instead, from the set up on; a run that is continued is open as long
    /// again
    #[arg(long, value_name = "N", value_parser = parse_seconds)]
    pub seconds: Option<Duration>,
    /// Largest amount of a transfer; each account begins with 1000
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub amount_max: u64,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            accounts: 1000,
            tellers: 8,
            transfers: None,
            seconds: None,
            amount_max: 100,
        }
    }
}

/// Transfers that each teller makes if nothing was said of it.
const DEFAULT_TRANSFERS: u64 = 50_000;

fn parse_seconds(text: &str) -> Result<Duration, String> {
    let seconds = text.parse().ok().map(Duration::try_from_secs_f64);
    match seconds {
        Some(Ok(time)) if !time.is_zero() => Ok(time),
        _ => Err("give a number of seconds above zero, like 30 or 2.5".to_owned()),
    }
}

/// When the tellers stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StopAfter {
    /// After so many transfers each.
    Transfers(u64),
    /// After this time.
    Elapsed(Duration),
}

/// The bank as an application.
#[derive(Debug)]
pub struct BankApp {
    bank: Bank,
    clients: u64,
    stop_after: StopAfter,
    /// When this coordinator first found the bank set up.
    started: Option<Instant>,
    /// Audits by the coordinator, and how many found another sum than the bank's.
    audits: u64,
    failed_audits: u64,
}

/// What the heap holds of a run.
#[plain]
struct Ledger {
    fingerprint: Fingerprint,
    options: BankOptions,
    /// Transfers that each teller makes at most.
    transfers: u64,
    /// 1 if the bank closes by the clock; otherwise nobody reads `closed`.
    is_timed: u64,
    /// 1 once it is closed.
    closed: Ptr<u64>,
    accounts: Ptr<[Account]>,
    clients: Ptr<[ClientState]>,
    /// 1 once the accounts are filled and the tellers' activities spawned.
    is_open: u64,
}

impl RunRecord for Ledger {
    const NAME: &'static str = "bank";

    fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }
}

/// An account, alone in its line.
#[plain]
#[repr(C, align(64))]
struct Account {
    balance: u64,
    reserved: [u64; 7],
}

/// What a teller has done, alone in its line.
#[plain]
#[derive(Default)]
#[repr(C, align(64))]
struct ClientState {
    /// Transfers made or refused, which is the step that comes next.
    sequence: u64,
    /// Transfers refused because the account held too little.
    rejected: u64,
    audits: u64,
    /// Attempts that others' commits made vain. A teller that dies takes its last few with it.
    restarts: u64,
    /// 1 once it has made its last transfer.
    is_done: u64,
    reserved: [u64; 3],
}

/// Enables a station to run tellers.
pub fn register(station: &mut Station) {
    station.register::<ClientTask>();
}

/// The activity of one teller.
struct ClientTask;

#[plain]
struct ClientArgs {
    ledger: Ptr<Ledger>,
    number: u64,
}

impl Task for ClientTask {
    const NAME: &'static str = "bank.teller";
    type Argument = ClientArgs;
    type Output = ();
    // It goes on from where its predecessor died.
    const STATION_FAILURES_MAX: u16 = 1000;

    fn run(mut work: TaskContext<'_, Self>, args: ClientArgs) -> Result<Done<Self>> {
        let (ledger, bank, client) = work.transaction(|tx| {
            let ledger = *tx.get(args.ledger)?;
            let bank = Bank::new(ledger.options).map_err(|error| tx.abort(error))?;
            Ok((
                ledger,
                bank,
                run_record::element(ledger.clients, args.number as usize)?,
            ))
        })?;
        let (mut sequence, mut audits) = (work.transaction(|tx| Ok(tx.get(client)?.sequence))?, 0);
        let mut restarts = 0;
        while sequence < ledger.transfers {
            if sequence.is_multiple_of(AUDIT_INTERVAL) {
                work.transaction(|tx| audit(tx, &ledger, &bank))?;
                audits += 1;
            }
            let mut attempts = 0;
            let next = work.transaction(|tx| {
                attempts += 1;
                let state = tx.get_mut(client)?;
                (state.audits, state.restarts) = (state.audits + audits, state.restarts + restarts);
                transfer(tx, &ledger, &bank, args.number)
            })?;
            (audits, restarts) = (0, attempts - 1);
            match next {
                Some(next) => sequence = next,
                None => break,
            }
        }
        work.complete(|tx| {
            let state = tx.get_mut(client)?;
            (state.restarts, state.is_done) = (state.restarts + restarts, 1);
            Ok(())
        })
    }
}

/// Makes the teller's next transfer, if one is left; returns the step that comes next, or `None` if
/// the bank is closed.
fn transfer(
    tx: &mut Transaction<'_>,
    ledger: &Ledger,
    bank: &Bank,
    number: u64,
) -> Result<Option<u64>> {
    if ledger.is_timed != 0 && *tx.get(ledger.closed)? != 0 {
        return Ok(None);
    }
    let client = run_record::element(ledger.clients, number as usize)?;
    let sequence = tx.get(client)?.sequence;
    if sequence == ledger.transfers {
        return Ok(Some(sequence));
    }
    let transfer = bank.transfer(number, sequence);
    let [from, to] = tx.get_many_mut([
        run_record::element(ledger.accounts, transfer.from as usize)?,
        run_record::element(ledger.accounts, transfer.to as usize)?,
    ])?;
    let balances = transfer.apply(from.balance, to.balance);
    if let Some((from_after, to_after)) = balances {
        (from.balance, to.balance) = (from_after, to_after);
    }
    let client = tx.get_mut(client)?;
    client.rejected += u64::from(balances.is_none());
    client.sequence += 1;
    Ok(Some(client.sequence))
}

/// Adds up all accounts, at one snapshot.
fn sum(tx: &Transaction<'_>, ledger: &Ledger) -> Result<u128> {
    let accounts = tx.get(ledger.accounts)?;
    Ok(accounts
        .iter()
        .map(|account| u128::from(account.balance))
        .sum())
}

/// Checks that the accounts hold what the bank began with.
fn audit(tx: &Transaction<'_>, ledger: &Ledger, bank: &Bank) -> Result<()> {
    let (actual, total) = (sum(tx, ledger)?, bank.total());
    if actual == u128::from(total) {
        return Ok(());
    }
    Err(tx.abort(format!(
        "an audit found {actual} in the accounts, the bank has {total}"
    )))
}

/// Closes the heap's bank, if it is open for a time, before that is over.
pub fn close(station: &mut Station) -> Result<()> {
    station.transaction(|tx| {
        let closed = run_record::find::<Ledger>(tx)?.closed;
        if *tx.get(closed)? == 0 {
            tx.set(closed, 1)?;
        }
        Ok(())
    })
}

impl BankApp {
    /// Checks that there can be such a bank.
    pub fn new(options: Options) -> Result<Self, AppError> {
        let Options {
            accounts,
            tellers: clients,
            transfers,
            seconds,
            amount_max,
        } = options;
        let params = BankOptions {
            accounts,
            max_amount: amount_max,
            ..BankOptions::default()
        };
        Ok(Self {
            bank: Bank::new(params)?,
            clients,
            stop_after: match seconds {
                Some(time) => StopAfter::Elapsed(time),
                None => StopAfter::Transfers(transfers.unwrap_or(DEFAULT_TRANSFERS)),
            },
            started: None,
            audits: 0,
            failed_audits: 0,
        })
    }

    fn fingerprint(&self) -> Fingerprint {
        let counts = [self.clients, self.max_transfers(), self.is_timed()];
        run_record::fingerprint([self.bank.options().as_bytes(), counts.as_bytes()])
    }

    /// Of each teller.
    fn max_transfers(&self) -> u64 {
        match self.stop_after {
            StopAfter::Transfers(count) => count,
            StopAfter::Elapsed(_) => u64::MAX,
        }
    }

    /// As the heap says it. How long the bank is open is no part of what it is.
    fn is_timed(&self) -> u64 {
        u64::from(matches!(self.stop_after, StopAfter::Elapsed(_)))
    }

    /// Closes the bank when its time is over.
    fn close_if_expired(
        &mut self,
        station: &mut Station,
        duration: Duration,
    ) -> Result<(), AppError> {
        if self.started.get_or_insert_with(Instant::now).elapsed() < duration {
            return Ok(());
        }
        Ok(close(station)?)
    }

    /// How far a bank is that has made `done` transfers, in the unit that it ends by.
    fn progress_at(&self, done: u64, is_done: bool) -> Progress {
        let (done, total, unit) = match self.stop_after {
            StopAfter::Transfers(count) => (done, self.clients.saturating_mul(count), "transfers"),
            StopAfter::Elapsed(duration) => {
                let total = duration.as_secs_f64().ceil() as u64;
                let elapsed = self
                    .started
                    .map_or(0, |started| started.elapsed().as_secs());
                // Tellers that are still at their last transfer keep it from being finished.
                let done = if is_done {
                    total
                } else {
                    elapsed.min(total - 1)
                };
                (done, total, "seconds")
            }
        };
        Progress { done, total, unit }
    }

    /// Notes what an audit by the coordinator found.
    fn record_audit(&mut self, sum: u128) {
        self.audits += 1;
        self.failed_audits += u64::from(sum != u128::from(self.bank.total()));
    }
}

impl App for BankApp {
    fn root(&self) -> &'static str {
        Ledger::NAME
    }

    fn setup(&mut self, station: &mut Station) -> Result<(), AppError> {
        let (params, fingerprint) = (*self.bank.options(), self.fingerprint());
        let (ptr, ledger) = run_record::open(station, fingerprint, |tx| {
            Ok(Ledger {
                fingerprint,
                options: params,
                transfers: self.max_transfers(),
                is_timed: self.is_timed(),
                closed: tx.alloc(0)?,
                accounts: tx.alloc_slice(params.accounts as usize)?,
                clients: tx.alloc_slice(self.clients as usize)?,
                is_open: 0,
            })
        })?;
        if ledger.is_open != 0 {
            return Ok(());
        }
        let account = Account {
            balance: params.initial_balance,
            reserved: [0; 7],
        };
        run_record::fill(
            station,
            ledger.accounts,
            &vec![account; params.accounts as usize],
        )?;
        Ok(station.transaction(|tx| spawn_clients(tx, ptr, self.clients))?)
    }

    fn progress(&mut self, station: &mut Station) -> Result<Progress, AppError> {
        run_record::check_failures(station)?;
        if let StopAfter::Elapsed(duration) = self.stop_after {
            self.close_if_expired(station, duration)?;
        }
        let (done, is_done, sum) = station.transaction(|tx| {
            let ledger = run_record::find::<Ledger>(tx)?;
            let clients = tx.get(ledger.clients)?;
            let done = clients.iter().map(|client| client.sequence).sum();
            let is_done = clients.iter().all(|client| client.is_done != 0);
            Ok((done, is_done, sum(tx, &ledger)?))
        })?;
        self.record_audit(sum);
        Ok(self.progress_at(done, is_done))
    }

    fn finish(&mut self, station: &mut Station) -> Result<Report, AppError> {
        station.latest()?;
        let (clients, sum) = station.transaction(|tx| {
            let ledger = run_record::find::<Ledger>(tx)?;
            Ok((tx.get(ledger.clients)?.to_vec(), sum(tx, &ledger)?))
        })?;
        self.record_audit(sum);
        let total = |count: fn(&ClientState) -> u64| clients.iter().map(count).sum::<u64>();
        let transfers = total(|client| client.sequence);
        let (is_complete, expected) = match self.stop_after {
            StopAfter::Transfers(_) => {
                let expected = self.progress_at(transfers, true).total;
                (transfers == expected, Some(expected))
            }
            StopAfter::Elapsed(_) => (clients.iter().all(|client| client.is_done != 0), None),
        };
        let report = Report::new(self.failed_audits == 0 && is_complete);
        let report = report.with("transfers", transfers);
        let report = match expected {
            Some(expected) => report.with("expected transfers", expected),
            None => report,
        };
        Ok(report
            .with("refused transfers", total(|client| client.rejected))
            .with("conflicts", total(|client| client.restarts))
            .with("audits", self.audits + total(|client| client.audits))
            .with("accounts", self.bank.options().accounts)
            .with("sum", u64::try_from(sum).unwrap_or(u64::MAX))
            .with("expected sum", self.bank.total()))
    }
}

/// Spawns the tellers, unless that was done.
fn spawn_clients(tx: &mut Transaction<'_>, ledger: Ptr<Ledger>, clients: u64) -> Result<()> {
    if tx.get(ledger)?.is_open != 0 {
        return Ok(());
    }
    for number in 0..clients {
        tx.spawn::<ClientTask>(ClientArgs { ledger, number })?;
    }
    tx.get_mut(ledger)?.is_open = 1;
    Ok(())
}

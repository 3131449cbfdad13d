//! Runs the bank on the heap. Each transfer is a transaction and each client is a task. Audits sum
//! all accounts while transfers are in flight.
//!
//! ```text
//!  root "bank" ─► Ledger ─┬─► accounts   one per cache line, so there is no false sharing
//!                         └─► clients    one per cache line: sequence number and counters
//! ```
//!
//! A transfer updates two accounts and the client's sequence number atomically, so a restarted
//! client simply continues from the stored number. Even two concurrent instances of one client
//! cannot execute a transfer twice.
//!
//! A time-limited run has a `closed` flag in the heap. Every transfer reads the flag, so setting it
//! conflicts with all transfers in flight, and none commits afterwards.

use std::time::{Duration, Instant};

use plurix::task::{Done, Task, TaskContext};
use plurix::{Ptr, Result, Station, Transaction, plain};
use zerocopy::IntoBytes;

use super::{Bank, BankOptions};
use crate::app::{App, AppError, Progress, Report, cli_defaults};
use crate::run_record::{self, Fingerprint, element};

/// The name of the heap root that records a run.
const ROOT: &str = "bank";
/// Number of transfers between two audits by a client.
const AUDIT_INTERVAL: u64 = 1000;

/// Options of the `bank` application.
#[derive(Debug, Clone, PartialEq, Eq, clap::Args)]
#[command(after_help = "Examples:
  plurix demo bank --stations 3 --kill 2@1s
  plurix demo bank --stations 4 --accounts 10 --clients 16       (nearly every transfer conflicts)
  plurix demo bank --stations 2 --accounts 100000 --transfers 10000
  plurix demo bank --stations 3 --seconds 30")]
pub struct Options {
    /// Number of accounts, at least 2; fewer accounts cause more conflicts
    #[arg(long, value_name = "N", default_value_t = 1000,
          value_parser = clap::value_parser!(u64).range(..=1_000_000))]
    pub accounts: u64,
    /// Number of concurrent clients, each of which runs as one task
    #[arg(long, value_name = "N", default_value_t = 8,
          value_parser = clap::value_parser!(u64).range(1..=10_000))]
    pub clients: u64,
    /// Number of transfers per client [default: 50000, unless --seconds is given]
    #[arg(long, value_name = "N", conflicts_with = "seconds")]
    pub transfers: Option<u64>,
    /// Run for this many seconds after setup instead of a fixed number of transfers; the timer
    /// restarts when a run is resumed
    #[arg(long, value_name = "N", value_parser = parse_seconds)]
    pub seconds: Option<Duration>,
    /// Maximum amount of a transfer; each account starts with 1000
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub amount_max: u64,
}

impl Default for Options {
    fn default() -> Self {
        cli_defaults()
    }
}

/// Default number of transfers per client.
const DEFAULT_TRANSFERS: u64 = 50_000;

fn parse_seconds(text: &str) -> Result<Duration, String> {
    let seconds = text.parse().ok().map(Duration::try_from_secs_f64);
    match seconds {
        Some(Ok(time)) if !time.is_zero() => Ok(time),
        _ => Err("expected a positive number of seconds, such as 30 or 2.5".to_owned()),
    }
}

/// The `bank` application.
#[derive(Debug)]
pub struct BankApp {
    bank: Bank,
    clients: u64,
    /// Number of transfers per client, or `u64::MAX` for a time-limited run.
    transfers: u64,
    /// The time after which all clients stop, if the run is time-limited.
    duration: Option<Duration>,
    /// When this coordinator first polled the run after setup.
    started: Option<Instant>,
    /// Number of audits by the coordinator.
    audits: u64,
    /// Number of the coordinator's audits that found a wrong total.
    failed_audits: u64,
}

/// The heap record of a run.
#[plain]
struct Ledger {
    fingerprint: Fingerprint,
    options: BankOptions,
    /// Maximum number of transfers per client.
    transfers: u64,
    /// 1 if the run is time-limited. Otherwise, transfers do not read `closed`.
    is_timed: u64,
    /// Set to 1 to stop a time-limited run.
    closed: Ptr<u64>,
    accounts: Ptr<[Account]>,
    clients: Ptr<[ClientState]>,
    /// 1 once the accounts are initialized and the client tasks are spawned.
    is_open: u64,
}

/// An account, padded to a full cache line.
#[plain]
#[repr(C, align(64))]
struct Account {
    balance: u64,
    reserved: [u64; 7],
}

/// A client's progress and counters, padded to a full cache line.
#[plain]
#[derive(Default)]
#[repr(C, align(64))]
struct ClientState {
    /// Sequence number of the next transfer, which equals the number of executed and rejected
    /// transfers.
    sequence: u64,
    /// Number of transfers rejected for insufficient funds.
    rejected: u64,
    audits: u64,
    /// Number of transaction restarts caused by conflicts. The most recent ones are not counted if
    /// the client fails.
    restarts: u64,
    /// 1 once the client has finished.
    is_done: u64,
    reserved: [u64; 3],
}

/// Registers the bank's client task with `station`.
pub fn register(station: &mut Station) {
    station.register::<ClientTask>();
}

/// The task that executes the transfers of one client.
struct ClientTask;

#[plain]
struct ClientArgs {
    ledger: Ptr<Ledger>,
    number: u64,
}

impl Task for ClientTask {
    const NAME: &'static str = "bank.client";
    type Argument = ClientArgs;
    type Output = ();
    // Each retry resumes where the failed attempt stopped, which makes a high failure limit safe.
    const STATION_FAILURES_MAX: u16 = 1000;

    fn run(mut work: TaskContext<'_, Self>, args: ClientArgs) -> Result<Done<Self>> {
        let (ledger, bank) = work.transaction(|tx| {
            let ledger = *tx.get(args.ledger)?;
            let bank = Bank::new(ledger.options).map_err(|error| tx.abort(error))?;
            Ok((ledger, bank))
        })?;
        let client = element(ledger.clients, args.number as usize)?;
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

/// Executes the client's next transfer, if any remain. Returns the next sequence number, or `None`
/// if the bank is closed.
fn transfer(
    tx: &mut Transaction<'_>,
    ledger: &Ledger,
    bank: &Bank,
    number: u64,
) -> Result<Option<u64>> {
    if ledger.is_timed != 0 && *tx.get(ledger.closed)? != 0 {
        return Ok(None);
    }
    let client = element(ledger.clients, number as usize)?;
    let sequence = tx.get(client)?.sequence;
    if sequence == ledger.transfers {
        return Ok(Some(sequence));
    }
    let transfer = bank.transfer(number, sequence);
    let [from, to] = tx.get_many_mut([
        element(ledger.accounts, transfer.from as usize)?,
        element(ledger.accounts, transfer.to as usize)?,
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

/// Sums all balances at the transaction's snapshot.
fn sum(tx: &Transaction<'_>, ledger: &Ledger) -> Result<u128> {
    let accounts = tx.get(ledger.accounts)?.iter();
    Ok(accounts.map(|account| u128::from(account.balance)).sum())
}

/// Aborts the transaction if the balances do not sum to the initial total.
fn audit(tx: &Transaction<'_>, ledger: &Ledger, bank: &Bank) -> Result<()> {
    let (actual, total) = (sum(tx, ledger)?, bank.total());
    if actual == u128::from(total) {
        return Ok(());
    }
    let message = format!("audit failed: the balances sum to {actual}, expected {total}");
    Err(tx.abort(message))
}

/// Stops a time-limited run, even if its time has not expired.
pub fn close(station: &mut Station) -> Result<()> {
    station.transaction(|tx| {
        let closed = run_record::find::<Ledger>(tx, ROOT)?.closed;
        if *tx.get(closed)? == 0 {
            tx.set(closed, 1)?;
        }
        Ok(())
    })
}

impl BankApp {
    /// Validates `options` and creates the application.
    pub fn new(options: Options) -> Result<Self, AppError> {
        let params = BankOptions {
            accounts: options.accounts,
            initial_balance: 1000,
            max_amount: options.amount_max,
            seed: 1,
        };
        Ok(Self {
            bank: Bank::new(params)?,
            clients: options.clients,
            transfers: match options.seconds {
                Some(_) => u64::MAX,
                None => options.transfers.unwrap_or(DEFAULT_TRANSFERS),
            },
            duration: options.seconds,
            started: None,
            audits: 0,
            failed_audits: 0,
        })
    }

    /// Returns the total number of transfers in a run that is not time-limited.
    fn expected_transfers(&self) -> u64 {
        self.clients.saturating_mul(self.transfers)
    }

    /// Records the result of an audit by the coordinator.
    fn record_audit(&mut self, sum: u128) {
        self.audits += 1;
        self.failed_audits += u64::from(sum != u128::from(self.bank.total()));
    }
}

impl App for BankApp {
    fn root(&self) -> &'static str {
        ROOT
    }

    fn setup(&mut self, station: &mut Station) -> Result<(), AppError> {
        let (params, is_timed) = (self.bank.0, u64::from(self.duration.is_some()));
        // The duration is not part of the fingerprint, so a run can resume with a different one.
        let counts = [self.clients, self.transfers, is_timed];
        let fingerprint = run_record::fingerprint([params.as_bytes(), counts.as_bytes()]);
        let stored = |ledger: &Ledger| ledger.fingerprint;
        let (ptr, ledger) = run_record::open(station, ROOT, fingerprint, stored, |tx| {
            Ok(Ledger {
                fingerprint,
                options: params,
                transfers: self.transfers,
                is_timed,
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
        let accounts = vec![account; params.accounts as usize];
        run_record::fill(station, ledger.accounts, &accounts)?;
        Ok(station.transaction(|tx| spawn_clients(tx, ptr, self.clients))?)
    }

    fn progress(&mut self, station: &mut Station) -> Result<Progress, AppError> {
        run_record::check_failures(station)?;
        let started = *self.started.get_or_insert_with(Instant::now);
        let is_expired = |limit| started.elapsed() >= limit;
        if self.duration.is_some_and(is_expired) {
            close(station)?;
        }
        let (done, is_done, sum) = station.transaction(|tx| {
            let ledger = run_record::find::<Ledger>(tx, ROOT)?;
            let clients = tx.get(ledger.clients)?;
            let done = clients.iter().map(|client| client.sequence).sum();
            let is_done = clients.iter().all(|client| client.is_done != 0);
            Ok((done, is_done, sum(tx, &ledger)?))
        })?;
        self.record_audit(sum);
        let Some(duration) = self.duration else {
            return Ok(Progress::new(done, self.expected_transfers(), "transfers"));
        };
        let total = duration.as_secs_f64().ceil() as u64;
        // Keep the progress below `total` until every client is done, because reaching `total`
        // marks the run as finished.
        let elapsed = started.elapsed().as_secs().min(total - 1);
        let done = if is_done { total } else { elapsed };
        Ok(Progress::new(done, total, "seconds"))
    }

    fn finish(&mut self, station: &mut Station) -> Result<Report, AppError> {
        station.latest()?;
        let (clients, sum) = station.transaction(|tx| {
            let ledger = run_record::find::<Ledger>(tx, ROOT)?;
            Ok((tx.get(ledger.clients)?.to_vec(), sum(tx, &ledger)?))
        })?;
        self.record_audit(sum);
        let total = |count: fn(&ClientState) -> u64| clients.iter().map(count).sum::<u64>();
        let transfers = total(|client| client.sequence);
        let is_complete = match self.duration {
            None => transfers == self.expected_transfers(),
            Some(_) => clients.iter().all(|client| client.is_done != 0),
        };
        let is_correct = self.failed_audits == 0 && is_complete;
        let report = Report {
            verified: Some(is_correct),
            ..Report::default()
        };
        let mut report = report.with("transfers", transfers);
        if self.duration.is_none() {
            report = report.with("expected_transfers", self.expected_transfers());
        }
        Ok(report
            .with("rejected_transfers", total(|client| client.rejected))
            .with("conflicts", total(|client| client.restarts))
            .with("audits", self.audits + total(|client| client.audits))
            .with("accounts", self.bank.0.accounts)
            .with("sum", u64::try_from(sum).unwrap_or(u64::MAX))
            .with("expected_sum", self.bank.total()))
    }
}

/// Spawns the client tasks, unless they were already spawned.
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

//! Transactional outbox example: transfers money between two accounts and writes exactly one
//! receipt per payment, although the worker and the page server are killed repeatedly.
//!
//! `cargo run -p plurix --example receipts -- [SECONDS]`
//!
//! The program spawns itself as a page server and as a worker, periodically kills one or both with
//! SIGKILL, and finally checks the receipts against the account balances.

#![allow(
    clippy::disallowed_methods,
    reason = "this example kills real processes at arbitrary wall-clock times"
)]

use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;
use std::{env, fs, thread};

use plurix::net::Address;
use plurix::outbox::{Delivery, Journal};
use plurix::{ErrorKind, Options, PageServer, Ptr, ServerOptions, Station};

type Result<T, E = Box<dyn Error>> = std::result::Result<T, E>;

const OUTBOX: &str = "receipts";
const ACCOUNTS: &str = "accounts";
const INITIAL_BALANCE: u64 = 1 << 40;
const PAYMENTS_PER_DELIVERY: u64 = 10;
const MIN_KILL_INTERVAL: Duration = Duration::from_millis(150);

fn main() -> Result<()> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match arguments[..] {
        ["serve", dir] => serve(&Paths(dir.into())),
        ["work", dir] => work(&Paths(dir.into())),
        [] => supervise(3),
        [seconds] => supervise(seconds.parse()?),
        _ => Err("usage: receipts [SECONDS]".into()),
    }
}

struct Paths(PathBuf);

impl Paths {
    fn address(&self) -> Result<Address> {
        Ok(format!("unix:{}", self.0.join("socket").display()).parse()?)
    }

    fn receipts(&self) -> PathBuf {
        self.0.join("receipts.txt")
    }

    /// The worker stops making payments once this file exists.
    fn stop_file(&self) -> PathBuf {
        self.0.join("stop")
    }
}

fn serve(paths: &Paths) -> Result<()> {
    let options = ServerOptions::new(paths.0.join("heap"), paths.address()?);
    Ok(PageServer::open(options)?.run()?)
}

/// Joins the cluster. `Station::join` retries until the page server is reachable.
fn join(paths: &Paths) -> Result<Station> {
    Ok(Station::join(&paths.address()?, Options::default())?)
}

/// Makes payments and delivers their receipts until the worker is stopped or killed.
fn work(paths: &Paths) -> Result<()> {
    let mut station = join(paths)?;
    // The journal's file lock is free, because any previous worker has been killed.
    let mut journal = Journal::open(paths.receipts())?;
    loop {
        let is_last = paths.stop_file().exists();
        let payments = if is_last { 0 } else { PAYMENTS_PER_DELIVERY };
        let paid = (1..=payments).try_for_each(|amount| pay(&mut station, amount).map(drop));
        match paid.and_then(|()| station.deliver_to(OUTBOX, &mut journal)) {
            Ok(Delivery::Done(_)) if is_last => return Ok(()),
            // On `Claimed`, retry: the killed worker still holds the outbox until the page server
            // notices its failure.
            Ok(Delivery::Done(_) | Delivery::Claimed) => {}
            // It is unknown whether the last transaction committed. Continuing is safe, because the
            // next payment reads the current state from the heap.
            Err(error) if matches!(error.kind(), ErrorKind::OutcomeUnknown) => {}
            Err(error) => return Err(error.into()),
        }
        station.latest()?;
    }
}

/// Transfers `amount`, increments the payment count and queues the receipt, all atomically.
fn pay(station: &mut Station, amount: u64) -> plurix::Result<u64> {
    station.transaction(|tx| {
        let accounts = match tx.find_root::<[u64]>(ACCOUNTS)? {
            Some(accounts) => accounts,
            None => {
                let accounts = tx.alloc_slice_from(&[INITIAL_BALANCE, 0, 0])?;
                tx.set_root(ACCOUNTS, accounts)?;
                accounts
            }
        };
        let [from, to, count] = tx.get_mut(accounts)? else {
            return Err(tx.abort("expected two accounts and a payment count"));
        };
        *from -= amount;
        *to += amount;
        *count += 1;
        let receipt = format!("payment {count}: {amount}, balance {to}");
        tx.outbox(OUTBOX)?.push(receipt.as_bytes())
    })
}

/// Runs the page server and the worker for `seconds`, killing them periodically, and verifies the
/// result.
fn supervise(seconds: u64) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let paths = Paths(dir.path().into());
    let mut server = start("serve", dir.path())?;
    let mut worker = start("work", dir.path())?;
    let rounds = seconds * 1000 / MIN_KILL_INTERVAL.as_millis() as u64;
    let mut kills = 0;
    for round in 0..rounds {
        thread::sleep(MIN_KILL_INTERVAL + Duration::from_millis(round * 37 % 50));
        for (role, process, spared) in [("serve", &mut server, 0), ("work", &mut worker, 1)] {
            if round % 3 != spared {
                process.kill()?;
                process.wait()?;
                *process = start(role, dir.path())?;
                kills += 1;
            }
        }
    }
    fs::write(paths.stop_file(), "")?;
    let status = worker.wait()?;
    let verified = if status.success() {
        verify_receipts(&paths)
    } else {
        Err("the worker failed".into())
    };
    server.kill()?;
    server.wait()?;
    let payments = verified?;
    println!("{kills} kills, {payments} payments, {payments} receipts, each exactly once");
    Ok(())
}

fn start(role: &str, dir: &Path) -> Result<Child> {
    let mut command = Command::new(env::current_exe()?);
    Ok(command.arg(role).arg(dir).spawn()?)
}

/// Checks that every payment has exactly one receipt, and returns the number of payments.
fn verify_receipts(paths: &Paths) -> Result<u64> {
    let mut station = join(paths)?;
    let accounts = station.transaction(|tx| {
        let accounts: Ptr<[u64]> = tx.root(ACCOUNTS)?;
        Ok(tx.get(accounts)?.to_vec())
    })?;
    let receipts = fs::read_to_string(paths.receipts())?;
    let (mut count, mut balance) = (0, 0);
    // The first line names the format.
    for line in receipts.lines().skip(1) {
        count += 1;
        let parts = line.split_once(", balance ");
        let (_, amount) = parts.ok_or_else(|| format!("line {count} is not a receipt: {line}"))?;
        balance = amount.parse()?;
        let number = line.split(' ').next();
        let is_next = number == Some(&count.to_string());
        if !is_next || !line.contains(&format!(" payment {count}: ")) {
            let message = format!("line {count} is not the receipt for payment {count}: {line}");
            return Err(message.into());
        }
    }
    if accounts != [INITIAL_BALANCE - balance, balance, count] {
        let message = format!(
            "{count} receipts for a total of {balance} do not match the accounts {accounts:?}"
        );
        return Err(message.into());
    }
    Ok(count)
}

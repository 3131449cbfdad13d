//! A key-value shell in which several processes share one ordered map in the heap. `watch` blocks
//! until another process changes the key, without polling or explicit notification.

use std::io::{self, BufRead, Write};

use anyhow::Result;
use clap::Parser;
use plurix::collections::{HeapBTreeMap, HeapStr};
use plurix::{Station, Transaction};
use plurix_examples::Join;

/// Key-value shell on a shared heap. The map is deleted when the first shell exits.
#[derive(Parser)]
#[command(after_help = "\
Examples:
  kv                                           # start a shell and print its address
  kv --join unix:/tmp/plurix-XXXX/heap/socket  # open another shell on the same map
  printf 'set a 1\\nlist\\n' | kv                # read commands from a pipe")]
struct Arguments {
    #[command(flatten)]
    join: Join,
}

/// Keys and values are strings in the heap. The map frees its keys, but the caller must free the
/// values.
type Map = HeapBTreeMap<HeapStr, HeapStr>;

const HELP: &str = "set KEY VALUE | get KEY | del KEY | list [PREFIX] | watch KEY | quit";

fn main() -> Result<()> {
    let heap = Arguments::parse().join.open()?;
    shell(heap.station()?)
}

/// Reads commands from standard input and executes them.
fn shell(mut station: Station) -> Result<()> {
    let map = station.transaction(|tx| tx.named::<Map>("kv"))?;
    println!("{HELP}");
    for line in io::stdin().lock().lines() {
        let line = line?;
        let (command, rest) = line.trim().split_once(' ').unwrap_or((line.trim(), ""));
        // Catch up, so that the command sees everything committed before it was entered.
        station.latest()?;
        match (command, rest) {
            ("quit", _) => break,
            ("set", rest) if rest.contains(' ') => {
                let (key, value) = rest.split_once(' ').unwrap_or((rest, ""));
                set(&mut station, map, key, value)?;
                println!("ok");
            }
            ("get", key) if !key.is_empty() => show(get(&mut station, map, key)?.as_deref()),
            ("del", key) if !key.is_empty() => match remove(&mut station, map, key)? {
                true => println!("ok"),
                false => show(None),
            },
            ("list", prefix) => {
                for (key, value) in list(&mut station, map, prefix)? {
                    println!("{key} = {value}");
                }
            }
            ("watch", key) if !key.is_empty() => watch(&mut station, map, key)?,
            ("", _) => {}
            _ => println!("{HELP}"),
        }
        io::stdout().flush()?;
    }
    Ok(())
}

fn show(value: Option<&str>) {
    println!("{}", value.unwrap_or("(none)"));
}

/// Allocates the new value, inserts it and frees the old value, all atomically.
fn set(station: &mut Station, map: Map, key: &str, value: &str) -> plurix::Result<()> {
    station.transaction(|tx| {
        let value = HeapStr::new(tx, value)?;
        let old = map.insert(tx, key, value)?;
        old.map_or(Ok(()), |old| old.destroy(tx))
    })
}

fn get(station: &mut Station, map: Map, key: &str) -> plurix::Result<Option<String>> {
    station.transaction(|tx| lookup(tx, map, key))
}

fn lookup(tx: &Transaction<'_>, map: Map, key: &str) -> plurix::Result<Option<String>> {
    let value = map.get(tx, key)?.map(|value| value.as_str(tx));
    Ok(value.transpose()?.map(str::to_owned))
}

/// Removes `key` and returns whether it existed.
fn remove(station: &mut Station, map: Map, key: &str) -> plurix::Result<bool> {
    station.transaction(|tx| match map.remove(tx, key)? {
        Some(value) => value.destroy(tx).map(|()| true),
        None => Ok(false),
    })
}

/// Returns the entries whose keys start with `prefix`, in key order and from one snapshot.
fn list(station: &mut Station, map: Map, prefix: &str) -> plurix::Result<Vec<(String, String)>> {
    station.transaction(|tx| {
        let mut found = Vec::new();
        for entry in map.range(tx, prefix..)? {
            let (key, value) = entry?;
            let key = key.as_str(tx)?;
            if !key.starts_with(prefix) {
                break;
            }
            found.push((key.to_owned(), value.as_str(tx)?.to_owned()));
        }
        Ok(found)
    })
}

/// Prints the value of `key`, waits until it changes, and prints the new value.
fn watch(station: &mut Station, map: Map, key: &str) -> Result<()> {
    let before = get(station, map, key)?;
    show(before.as_deref());
    let after = station.transaction(|tx| {
        let now = lookup(tx, map, key)?;
        if now == before {
            // Blocks until data read by this transaction changes, then runs the closure again.
            return Err(tx.wait_for_change());
        }
        Ok(now)
    })?;
    show(after.as_deref());
    Ok(())
}

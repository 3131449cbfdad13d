//! Collections workload: all stations concurrently run transactions of several random operations on
//! heap collections. Tokens also move between collections, and no snapshot may show a token as lost
//! or duplicated.

mod unordered;

use plurix::collections::{HeapBTreeMap, HeapCell, HeapQueue, HeapVec};
use plurix::{Error, Result, Station, Transaction};
use plurix_protocol::Span;

use super::program::Program;
use super::report::{Env, Report};
use crate::oracle::collections::{Container, Group, LoggedOp, OpResult, Operation, TOKENS};
use crate::random::Random;

const ORACLE: &str = "collections";
/// Exclusive upper bound of keys. With the large values, it gives the B-tree several levels.
const KEYS: u64 = 400;
/// A large map value that repeats one word.
type WideValue = [u64; 8];

/// A program that runs random collection operations.
#[derive(Debug)]
pub(super) struct Collections;

/// One instance of each ordered collection, and a register.
#[derive(Debug, Clone, Copy)]
struct CollectionSet {
    vec: HeapVec<u64>,
    map: HeapBTreeMap<u64, WideValue>,
    queue: HeapQueue<u64>,
    cell: HeapCell<u64>,
}

/// Returns both collection sets, creating them on first use. The second set holds the tokens.
fn collection_sets(tx: &mut Transaction<'_>) -> Result<[CollectionSet; 2]> {
    let is_new = tx.find_root::<u64>("cell 1")?.is_none();
    let mut set = |number| {
        Ok::<_, Error>(CollectionSet {
            vec: tx.named(&format!("vec {number}"))?,
            map: tx.named(&format!("map {number}"))?,
            queue: tx.named(&format!("queue {number}"))?,
            cell: tx.named(&format!("cell {number}"))?,
        })
    };
    let sets = [set(0)?, set(1)?];
    if is_new {
        sets[1].queue.extend(tx, 0..TOKENS)?;
    }
    Ok(sets)
}

fn random_operation(random: &mut Random, value: u64) -> (Group, Operation) {
    let key = random.below(KEYS);
    let count = random.log_uniform(1..60);
    let index = random.below(200);
    let [from, to] = [0; 2].map(|_| random.pick(&Container::ALL));
    let operation = match random.below(42) {
        0..3 => Operation::Push(value),
        3..5 => Operation::Pop,
        5 => Operation::Set(index, value),
        6 => Operation::Get(index),
        7 => Operation::SwapRemove(index),
        8 => Operation::Truncate(index),
        9 => Operation::Extend(key, count),
        10 => Operation::ReadVec,
        11..14 => Operation::Insert(key, value),
        14..16 => Operation::InsertBlindly(key, value),
        16 => Operation::InsertRange(key, count),
        17..19 => Operation::Remove(key),
        19..21 => Operation::RemoveRange(key, count),
        21..23 => Operation::Find(key),
        23 => Operation::Range(key, key + count, random.chance(50)),
        24 => Operation::PopFirst,
        25 => Operation::PopLast,
        26 if random.chance(20) => Operation::ClearMap,
        26..30 => Operation::Enqueue(value),
        30 => Operation::EnqueueMany(key, count),
        31..34 => Operation::Dequeue,
        34 => Operation::DequeueMany(count),
        35 if random.chance(30) => Operation::ReadQueue,
        35 => Operation::Peek,
        36 => Operation::Swap(value),
        37 => Operation::Store(value),
        38 => Operation::Load,
        39 => Operation::Lengths,
        40 => return (Group::Tokens, Operation::Tokens),
        _ => return (Group::Tokens, Operation::Move(from, to)),
    };
    (Group::Ordered, operation)
}

/// Generates the operations of one transaction.
fn random_transaction(random: &mut Random, unique: u64) -> Vec<(Group, Operation)> {
    let count = random.log_uniform(1..6);
    if random.chance(30) {
        let mut container = || random.pick(&Container::ALL);
        let moves = (0..count).map(|_| (Group::Tokens, Operation::Move(container(), container())));
        return moves.collect();
    }
    // A transaction uses the collection sets, the unordered collections, or sometimes both.
    let unordered_percent = random.pick(&[0, 0, 50, 100]);
    let one = |value| match random.chance(unordered_percent) {
        true => (Group::Unordered, unordered::random_operation(random, value)),
        false => random_operation(random, value),
    };
    let values = (0..count).map(|step| unique ^ step << 56);
    values.map(one).collect()
}

/// Encodes an optional map value, whose words are all equal.
fn first_word(value: Option<WideValue>) -> OpResult {
    Vec::from_iter(value.map(|words| words[0]))
}

fn entry(entry: Option<(u64, WideValue)>) -> OpResult {
    entry.map_or_else(Vec::new, |(key, value)| vec![key, value[0]])
}

impl CollectionSet {
    fn apply(self, tx: &mut Transaction<'_>, operation: Operation) -> Result<OpResult> {
        let (vec, map, queue, cell) = (self.vec, self.map, self.queue, self.cell);
        let nothing = |()| Vec::new();
        let wide = |value| [value; 8];
        Ok(match operation {
            Operation::Push(value) => vec![vec.push(tx, value)?],
            Operation::Pop => Vec::from_iter(vec.pop(tx)?),
            Operation::Set(index, value) => vec![vec.set(tx, index, value)?.into()],
            Operation::Get(index) => Vec::from_iter(vec.get(tx, index)?.copied()),
            Operation::SwapRemove(index) => Vec::from_iter(vec.swap_remove(tx, index)?),
            Operation::Truncate(length) => vec.truncate(tx, length).map(nothing)?,
            Operation::Extend(from, count) => vec.extend(tx, from..from + count).map(nothing)?,
            Operation::ReadVec => vec.to_vec(tx)?,
            Operation::Insert(key, value) => first_word(map.insert(tx, key, wide(value))?),
            Operation::InsertBlindly(key, value) => vec![map.set(tx, key, wide(value))?.into()],
            Operation::InsertRange(from, count) => {
                let entries = (from..from + count).map(|key| (key, wide(key)));
                map.extend(tx, entries).map(nothing)?
            }
            Operation::Remove(key) => first_word(map.remove(tx, key)?),
            Operation::RemoveRange(from, count) => {
                let mut removed = Vec::new();
                for key in from..from + count {
                    removed.extend(first_word(map.remove(tx, key)?));
                }
                removed
            }
            Operation::Find(key) => first_word(map.get(tx, key)?.copied()),
            Operation::Range(from, to, false) => pairs(map.range(tx, from..to)?)?,
            Operation::Range(from, to, true) => pairs(map.range(tx, from..to)?.rev())?,
            Operation::PopFirst => entry(map.pop_first(tx)?),
            Operation::PopLast => entry(map.pop_last(tx)?),
            Operation::ClearMap => map.clear(tx).map(nothing)?,
            Operation::Enqueue(value) => queue.push(tx, value).map(nothing)?,
            Operation::EnqueueMany(from, count) => {
                queue.extend(tx, from..from + count).map(nothing)?
            }
            Operation::Dequeue => Vec::from_iter(queue.pop(tx)?),
            Operation::DequeueMany(limit) => queue.drain(tx, limit as usize)?,
            Operation::Peek => Vec::from_iter(queue.peek(tx)?.copied()),
            Operation::ReadQueue => Result::from_iter(queue.iter(tx)?.map(|it| it.copied()))?,
            Operation::Swap(value) => vec![cell.swap(tx, value)?],
            Operation::Store(value) => cell.set(tx, value).map(nothing)?,
            Operation::Load => vec![cell.get(tx)?],
            Operation::Lengths => vec![vec.len(tx)?, map.len(tx)?, queue.len(tx)?],
            Operation::Move(from, to) => self.move_token(tx, from, to)?,
            Operation::Tokens => {
                let mut all = self.all(tx)?;
                all.sort_unstable();
                all
            }
            Operation::ReadAll => self.all(tx)?,
            _ => unreachable!("{operation:?} applies to the unordered collections"),
        })
    }

    fn move_token(
        self,
        tx: &mut Transaction<'_>,
        from: Container,
        to: Container,
    ) -> Result<OpResult> {
        let found = match from {
            Container::Vec => self.vec.pop(tx)?,
            Container::Map => self.map.pop_first(tx)?.map(|(_, value)| value[0]),
            Container::Queue => self.queue.pop(tx)?,
        };
        let Some(token) = found else {
            return Ok(Vec::new());
        };
        match to {
            Container::Vec => drop(self.vec.push(tx, token)?),
            Container::Map => drop(self.map.insert(tx, token, [token; 8])?),
            Container::Queue => self.queue.push(tx, token)?,
        }
        Ok(vec![token])
    }

    fn all(self, tx: &Transaction<'_>) -> Result<OpResult> {
        let mut all = self.vec.to_vec(tx)?;
        for entry in self.map.iter(tx)? {
            all.push(entry?.1[0]);
        }
        for value in self.queue.iter(tx)? {
            all.push(*value?);
        }
        Ok(all)
    }
}

fn pairs<'t>(entries: impl Iterator<Item = Result<(&'t u64, &'t WideValue)>>) -> Result<OpResult> {
    let mut all = Vec::new();
    for entry in entries {
        let (key, value) = entry?;
        all.extend([*key, value[0]]);
    }
    Ok(all)
}

/// Optional behavior of a transaction in addition to its operations.
#[derive(Debug, Default)]
struct TxOptions {
    /// Whether to abort deliberately at the end.
    aborts: bool,
    /// Compute time after each operation.
    think: Option<Span>,
    /// Whether to check that every token exists exactly once.
    checks_tokens: bool,
}

/// Runs `ops` in one transaction, and reports their results.
fn run(station: &mut Station, env: &Env, ops: &[(Group, Operation)], how: TxOptions) -> Result<()> {
    env.transaction(station, |recorded| {
        let sets = collection_sets(recorded.tx)?;
        let mut answers = Vec::with_capacity(ops.len());
        for &(group, op) in ops {
            let answer = match group {
                Group::Unordered => unordered::apply(recorded.tx, op)?,
                _ => sets[group as usize].apply(recorded.tx, op)?,
            };
            answers.push(LoggedOp {
                group,
                operation: op,
                result: answer,
            });
            env.maybe_think(how.think);
        }
        // The snapshot must contain every token, even if the attempt later aborts.
        if how.checks_tokens {
            let tokens = sets[1].apply(recorded.tx, Operation::Tokens)?;
            let message = format_args!("lost or duplicate tokens: {tokens:?}");
            env.require(tokens.iter().copied().eq(0..TOKENS), ORACLE, message);
        }
        if how.aborts {
            return Err(recorded.tx.abort("deliberate abort"));
        }
        env.report(Report::Results(answers));
        Ok(())
    })
}

impl Program for Collections {
    fn step(&mut self, station: &mut Station, env: &Env, random: &mut Random) -> Result<()> {
        let operations = random_transaction(random, env.unique());
        let options = TxOptions {
            aborts: random.chance(5),
            think: env.think_time(random, 20),
            checks_tokens: random.chance(10),
        };
        run(station, env, &operations, options)
    }

    fn final_check(&mut self, station: &mut Station, env: &Env) -> Result<()> {
        let all = [
            (Group::Ordered, Operation::ReadAll),
            (Group::Ordered, Operation::Lengths),
            (Group::Tokens, Operation::Tokens),
            (Group::Unordered, unordered::READ_MAP),
            (Group::Unordered, Operation::Load),
            (Group::Unordered, Operation::MapLength),
        ];
        run(station, env, &all, TxOptions::default())?;
        env.report(Report::Replay);
        Ok(())
    }
}

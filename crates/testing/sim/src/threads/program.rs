//! Generates the threads' programs. Each page has a word for synchronization and a word of data.

use plurix_coherence::{Access, Claim, Micros, PAGE_BYTES, Phase};

use crate::Random;

/// The address of the barrier's counter. The next two pages start with a mutex.
pub(super) const BARRIER: u64 = 0;
/// The offset of the data word in a page.
pub(super) const DATA: u64 = 8;

/// Returns the index of the word at `address` among the two words of its page.
pub(super) fn word_index(address: u64) -> usize {
    ((address & DATA) / DATA) as usize
}

/// One instruction of a program.
#[derive(Debug, Clone, Copy)]
pub(super) enum Operation {
    /// Loads or atomically increments the words at an address in this many consecutive pages.
    Access(u64, u64, Access),
    Compute(Micros),
    /// Acquires the mutex at an address. Spins if the flag is set, and otherwise uses a futex.
    Lock(u64, bool),
    Unlock(u64),
    /// Waits at the barrier's manager and skips three operations, unless a thread has entered the
    /// barrier through its counter. The flag makes this thread do so, as it would at home.
    Meet(bool),
    /// Increments the barrier's counter, and skips an operation unless it reaches a multiple of the
    /// number of threads.
    Arrive,
    /// Waits until the barrier's counter has reached that multiple. Spins if the flag is set.
    Await(bool),
    /// Waits at the barrier among the nodes until all threads have arrived at this phase. Threads
    /// may skip an odd phase, as the workers of an OpenMP team do at a join.
    Synchronize(Phase),
    /// Wakes at most this many waiters of the futex at an address.
    Wake(u64, usize),
    /// Makes a system call on the data words at an address in this many consecutive pages.
    Call(u64, u64, Claim),
}

/// Returns the program of one of `threads`. If `is_active` is not set, it has only barriers.
pub(super) fn generate(
    plan: &mut Random,
    random: &mut Random,
    [thread, threads]: [u64; 2],
    is_active: bool,
) -> Vec<Operation> {
    let (pages, length) = (plan.pick(&[3, 8, 40, 200, 1500]), plan.within(2..25));
    let weights = [8, 8, 2, 4, 4, 2, 3, 1].map(|it| it * plan.below(3));
    let mut program = Vec::new();
    for _ in 1..plan.within(2..12) {
        for _ in 0..plan.pick(&[0, length]) * u64::from(is_active) {
            let kind = random.weighted(&weights);
            extend(&mut program, random, kind, pages, pages + 2 * thread);
        }
        // A thread that spins on the counter would not make the manager refuse the others.
        let is_managed = plan.chance(50);
        program.extend(is_managed.then(|| Operation::Meet(random.below(3 * threads) == 0)));
        program.extend([
            Operation::Arrive,
            Operation::Wake(BARRIER, usize::MAX),
            Operation::Await(!is_managed && random.chance(30)),
        ]);
    }
    // An iterative part, whose transfers repeat.
    let bodies = Vec::from_iter((0..2 * plan.within(1..3)).map(|_| {
        let mut body = Vec::new();
        for _ in 0..random.below(4) * u64::from(is_active) {
            let kind = random.weighted(&weights);
            extend(&mut body, random, kind, pages, pages + 2 * thread);
        }
        // As in a static loop, a thread ends in the page with which the next one begins.
        if plan.chance(25) && is_active {
            let write =
                |page| Operation::Access(page % pages * PAGE_BYTES + DATA, 1, Access::Write);
            let compute = Operation::Compute(random.log_uniform(200..2000));
            body.extend([write(thread), compute, write(thread + 1)]);
        }
        // As in a reduction, all threads read a page first, and change it last.
        if plan.chance(25) && is_active {
            let touch = |access| Operation::Access(2 * PAGE_BYTES + DATA, 1, access);
            body.insert(0, touch(Access::Read));
            let compute = Operation::Compute(random.log_uniform(200..2000));
            body.extend([compute, touch(Access::Write)]);
        }
        body
    }));
    let (count, has_joins) = (plan.pick(&[0, 12, 36]), plan.chance(50));
    for (phase, body) in (1..=count).zip(bodies.iter().cycle()) {
        if thread == 0 || !has_joins || phase % 2 == 0 {
            program.push(Operation::Synchronize(phase));
            program.extend(body);
        }
    }
    // In the last barrier, each thread that spins wakes one that sleeps. Unlike with a mutex, no
    // later wake-up makes up for a lost one.
    let is_waker = thread < threads.div_ceil(2);
    program.extend([Operation::Arrive, Operation::Compute(1)]);
    program.push(Operation::Await(is_waker));
    program.extend(is_waker.then_some(Operation::Wake(BARRIER, 1)));
    program
}

/// Appends a pattern of accesses to the shared `pages`, or to the two from `private` on.
fn extend(
    program: &mut Vec<Operation>,
    random: &mut Random,
    kind: usize,
    pages: u64,
    private: u64,
) {
    let word = |page| page * PAGE_BYTES + DATA;
    let touch = |page, access| Operation::Access(word(page), 1, access);
    let (hot, any) = (random.below(3), random.below(pages - 1));
    let access = random.pick(&[Access::Read, Access::Write]);
    let count = random.log_uniform(1..60);
    let increment = [touch(hot, Access::Read), touch(hot, Access::Write)];
    match kind {
        0 => program.extend((0..count).map(|_| touch(random.below(pages.min(3 + hot)), access))),
        1 => program.extend(increment.repeat(count.min(8) as usize)),
        2 => program.push(Operation::Compute(random.log_uniform(1..2000))),
        3 => {
            let first = random.pick(&[hot.min(1), any]);
            program.push(Operation::Access(word(first), 2, access));
        }
        4 => {
            let mutex = random.within(1..3) * PAGE_BYTES;
            program.push(Operation::Lock(mutex, random.chance(20)));
            program.extend(increment);
            program.extend([Operation::Unlock(mutex), Operation::Wake(mutex, 1)]);
        }
        5 => {
            let sweep = (any..pages).step_by(random.pick(&[1, 1, 3, 70]));
            program.extend(sweep.take(3 * count as usize).map(|it| touch(it, access)));
        }
        6 => {
            let first = random.pick(&[hot, any]);
            let claim = random.pick(&[Claim::Read, Claim::Write]);
            let count = count.min(pages - first);
            program.push(Operation::Call(word(first), count, claim));
        }
        _ => program.extend([
            touch(private, access),
            Operation::Call(word(private), 2, Claim::Discard),
            Operation::Access(word(private), 2, Access::Read),
        ]),
    }
}

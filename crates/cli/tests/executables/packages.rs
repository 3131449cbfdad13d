//! Programs from Debian's packages, and a Fortran program, under kills and the loss of a host.

use std::fs;
use std::time::Duration;

use super::{Outcome, RESTORED, RUN, Run, Sandbox};
use crate::common::{poll_every, wait_until};
use crate::launcher::sshd::Cluster;

/// Each program with its arguments. `SIZE` is replaced by a factor for the amount of work.
const PROGRAMS: [(&str, &str); 4] = [
    ("fasttreeMP", "-nt ../input-SIZE.fa"),
    (
        "raxmlHPC-PTHREADS",
        "-T 2 -m GTRGAMMA -p 1 -N SIZE -s ../small.fa -n run",
    ),
    ("pigz", "-9 -p 3 -c ../input-SIZE.txt"),
    ("primesieve", "SIZEe10 --threads 3 --quiet"),
];

/// Returns random DNA sequences in FASTA format, each of which is a mutation of an earlier one.
fn alignment(count: usize, length: usize) -> Vec<u8> {
    let mut state = 1_u64;
    let mut random = |limit: usize| {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (state >> 33) as usize % limit
    };
    let mut sequences = vec![(0..length).map(|_| b"ACGT"[random(4)]).collect::<Vec<_>>()];
    while sequences.len() < count {
        let mut next = sequences[random(sequences.len())].clone();
        (0..length / 10).for_each(|_| next[random(length)] = b"ACGT"[random(4)]);
        sequences.push(next);
    }
    let record =
        |(index, it): (usize, &Vec<u8>)| [format!(">s{index}\n").as_bytes(), it, b"\n"].concat();
    sequences.iter().enumerate().flat_map(record).collect()
}

/// Runs `program` natively and with failures, with more work until `run` has restored it.
fn compare(program: (&str, &str), run: impl Fn(&Sandbox, &str) -> Option<Outcome>) {
    if !plurix_skip::require_program("sh", &["-c", &format!("command -v {}", program.0)]) {
        return;
    }
    for size in [1, 2, 4, 8] {
        let sandbox = Sandbox::new();
        let write =
            |name: String, count, length| fs::write(sandbox.0.join(name), alignment(count, length));
        write(format!("input-{size}.fa"), 150 * size, 600).unwrap();
        write(format!("input-{size}.txt"), 1500 * size, 1000).unwrap();
        write("small.fa".to_owned(), 12, 400).unwrap();
        let arguments = program.1.replace("SIZE", &size.to_string());
        let command = format!("{} {arguments}", program.0);
        let mut native = sandbox.native(&command);
        let Some(mut outcome) = run(&sandbox, &command) else {
            return;
        };
        for outcome in [&mut native, &mut outcome] {
            // RAxML reports timings and paths, except in its trees.
            let files = &mut outcome.files;
            files.retain(|path, _| path.to_str().unwrap().contains("Tree"));
            if !outcome.files.is_empty() {
                outcome.output.clear();
            }
        }
        outcome.assert_equals(&native);
        if outcome.log.contains(RESTORED) {
            return;
        }
    }
    panic!("{} always finished before its first checkpoint", program.0);
}

/// Kills the program after each of its first checkpoints, at whatever point it has reached by then.
fn kill_repeatedly(mut run: Run<'_>) -> Outcome {
    for _ in 0..3 {
        let seen = run.checkpoints();
        let is_due = |run: &mut Run<'_>| run.has_exited() || run.checkpoints() > seen;
        poll_every(Duration::from_millis(50), "a checkpoint", || {
            is_due(&mut run).then_some(())
        });
        run.kill_program();
    }
    run.finish()
}

#[test]
#[ignore = "slow"]
fn slow_packaged_programs_survive_kills() {
    for program in PROGRAMS {
        compare(program, |sandbox, command| {
            Some(kill_repeatedly(sandbox.start(&format!("{RUN} {command}"))))
        });
    }
}

#[test]
#[ignore = "slow"]
fn slow_packaged_programs_survive_the_silent_loss_of_their_host() {
    for program in PROGRAMS {
        compare(program, |sandbox, command| {
            let cluster = Cluster::start(None)?;
            let mut run = sandbox.start_on(&cluster, command);
            wait_until("the program", || {
                run.has_exited() || run.program().is_some()
            });
            run.wait_for_remote_checkpoint(&cluster);
            run.crash_host(&cluster);
            Some(run.finish())
        });
    }
}

#[test]
#[ignore = "slow"]
fn slow_fortran_program_with_a_large_stack_survives_kills() {
    let flags = "-fopenmp -cpp -DSTEPS=6000";
    let Some(sandbox) = Sandbox::with_any_program("stencil.f90", flags) else {
        return;
    };
    let outcome = kill_repeatedly(sandbox.start(&format!("ulimit -s unlimited; {RUN} ../stencil")));
    outcome.assert_equals(&sandbox.native("ulimit -s unlimited; ../stencil"));
}

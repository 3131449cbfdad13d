//! Compiles the [table of system calls](syscall_table) into the seccomp filter that selects the
//! calls at which the program stops. All other calls run at their native speed.
//!
//! The filter finds the call's number by binary search, because kernels before 5.11 run it for
//! every call, and then applies that call's rules in their order.
//!
//! The tracer injects two pieces of code into each process, whose own calls can be *exempt* from
//! stops. The *stub* makes system calls for the tracer. The *handler* performs the program's
//! frequent writes without a stop, which is called the *fast path*.
//!
//! `seccompiler` cannot build this filter. It tests neither the instruction pointer nor a range of
//! call numbers, has one action for all rules, and kills a process that makes a 32-bit call.

use std::collections::BTreeSet;
use std::mem::offset_of;
use std::ops::Range;

use libc::*;
use rustix::process::{getegid, geteuid};

use super::Identity;
use super::reserved::DATA;
use super::syscall_policy::{Action, Exemption, Mode, Policy, Rule, Test};
use super::{HANDLER, Launch, RESERVED, Start, Target, translation};
use crate::arch::{AUDIT_ARCH, handler, stub, syscall_table};
use crate::sys::abi::BpfInstruction;
use crate::sys::namespaces;
use crate::sys::ptrace;

/// The data of a stop for [`Action::Translate`].
pub(super) const ONLY_TRANSLATED: u32 = 1;
/// The number -1, which marks a call that the tracer has skipped.
const SKIPPED_CALL: u32 = u32::MAX;

/// Offsets in `struct seccomp_data`. Each selects the lower half of a 64-bit field.
const NUMBER: u32 = offset_of!(seccomp_data, nr) as u32;
const ARCHITECTURE: u32 = offset_of!(seccomp_data, arch) as u32;
const INSTRUCTION_POINTER: u32 = offset_of!(seccomp_data, instruction_pointer) as u32;
const fn argument(index: u32) -> u32 {
    offset_of!(seccomp_data, args) as u32 + 8 * index
}
/// The distance from the lower to the upper half of a 64-bit field.
const UPPER_HALF: u32 = 4;

/// The properties of a process on which its filter depends.
#[derive(Debug)]
pub(super) struct Filter {
    modes: BTreeSet<Mode>,
    /// The code of the dynamic loader, whose files are redirected.
    loader: Range<u64>,
}

impl Filter {
    /// Collects the properties of `process` on which its seccomp filter depends. Each active *mode*
    /// enables further rules in the table of system calls, so that the program stops only at the
    /// calls that this job needs the tracer to see.
    pub(super) fn new(
        process: &Target<'_>,
        launch: &Launch,
        start: Start,
        identity: &Identity,
    ) -> Self {
        let executable = &process.state.executable;
        let candidates = [
            (Mode::Always, true),
            (Mode::Restored, start == Start::Restored),
            (Mode::Distributed, launch.is_distributed),
            (Mode::SharedResources, identity.resources.exceed_host()),
            (Mode::Profiled, launch.is_profiling),
            (Mode::MaskedCpu, launch.cpu_level.is_some()),
            (Mode::WithoutNamespaces, !namespaces::are_permitted()),
            (
                Mode::HiddenRseq,
                matches!(ptrace::rseq(process.pid), Ok(None)),
            ),
            (Mode::Moved, identity.has_moved()),
            (
                Mode::CopiedSharedMemory,
                !process.state.copied_shared_memory.is_empty(),
            ),
            // The process has run on CPUs that save their vector registers differently.
            (Mode::MixedCpus, executable.register_layouts.len() > 1),
            // The rest are effects of a restore that the tracer hides: new inode numbers, paths
            // that lead to other files, new process ids, and clocks that would jump.
            (Mode::RenumberedFiles, !process.files.numbers.is_empty()),
            (Mode::CheckedPaths, process.files.checks_paths()),
            (Mode::CheckedReads, process.files.checks_reads()),
            (Mode::TranslatedIds, translation::translates_ids()),
            (Mode::ShiftedClocks, translation::shifts_clocks()),
        ];
        let active = candidates.into_iter().filter(|(_, is_active)| *is_active);
        Self {
            modes: active.map(|(mode, _)| mode).collect(),
            loader: executable.loader.clone(),
        }
    }

    /// Compiles the table of system calls into the BPF program of the seccomp filter. The program
    /// finds the code for a call's number by binary search.
    pub(super) fn compile(&self) -> Vec<BpfInstruction> {
        let segments = self.compile_segments();
        // Calls of another ABI have other numbers, so they always stop for the tracer.
        let is_foreign = Comparison::equals(ARCHITECTURE, AUDIT_ARCH).negated();
        let mut program = compile_clause(&[is_foreign], Action::Stop);
        program.push(load(NUMBER));
        program.extend(compile_search(&segments));
        program
    }

    /// Returns the code for all call numbers, in ascending order. Consecutive numbers with the same
    /// code share one segment, which shortens the search.
    fn compile_segments(&self) -> Vec<Segment> {
        let mut segments: Vec<Segment> = Vec::new();
        // One more policy after the table covers all higher numbers.
        let unlisted = [&Policy::REFUSED];
        let policies = syscall_table::BY_NUMBER.iter().chain(&unlisted);
        for (first_number, policy) in (0..).zip(policies) {
            let code = self.compile_policy(policy);
            if segments.last().is_none_or(|last| last.code != code) {
                segments.push(Segment { first_number, code });
            }
        }

        // The tracer skips a call by setting its number to -1, which the filter must allow.
        segments.push(Segment {
            first_number: SKIPPED_CALL,
            code: compile_unconditional(Action::Allow),
        });
        segments
    }

    /// Returns the BPF code that decides whether one system call, which has `policy`, stops for the
    /// tracer. The first match wins, in this order: the exemption for the tracer's injected code,
    /// the call's own rules, a stop to check its paths, and the rules for translating ids and
    /// clocks. If nothing matches, the call is allowed.
    fn compile_policy(&self, policy: &Policy) -> Vec<BpfInstruction> {
        let mut rules = self.compile_rules(policy.rules);
        if self.modes.contains(&Mode::CheckedPaths) && !policy.paths.is_empty() {
            rules.extend(compile_unconditional(Action::Stop));
        }
        rules.extend(self.compile_rules(policy.translations));

        let allow = compile_unconditional(Action::Allow);
        // The kernel does not run the filter for a call that is allowed unconditionally. The
        // exemption's test of the instruction pointer would defeat that optimization.
        if rules.is_empty() {
            return allow;
        }
        [self.compile_exemption(policy), rules, allow].concat()
    }

    /// Returns code that allows a call with `policy` from exempt code, and otherwise falls through.
    fn compile_exemption(&self, policy: &Policy) -> Vec<BpfInstruction> {
        let Some(addresses) = self.exempt_addresses(policy) else {
            return Vec::new();
        };
        clauses_for_caller_in(addresses)
            .iter()
            .flat_map(|clause| compile_clause(clause, Action::Allow))
            .collect()
    }

    /// Returns the address range of the tracer's injected code (the stub, or the fast path's
    /// handler) from which a call with `policy` passes the seccomp filter without a stop. Returns
    /// `None` if no code is exempt.
    fn exempt_addresses(&self, policy: &Policy) -> Option<Range<u64>> {
        match policy.exemption? {
            // The stub is at the start of the `RESERVED` addresses, and `END` is the offset of its
            // end. Include that, because the filter sees the address after a `syscall` instruction.
            Exemption::Stub => Some(RESERVED.start..RESERVED.start + stub::END + 1),
            // After a restore, the tracer may have to check that paths still lead to the same
            // files. The handler cannot do that, so its call must stop too.
            Exemption::HandlerUnlessPathsAreChecked if self.modes.contains(&Mode::CheckedPaths) => {
                None
            }
            Exemption::Handler | Exemption::HandlerUnlessPathsAreChecked => {
                Some(HANDLER..HANDLER + handler::BYTES as u64)
            }
        }
    }

    /// Returns code that applies the first of `rules` that matches, and otherwise falls through.
    fn compile_rules(&self, rules: &[Rule]) -> Vec<BpfInstruction> {
        let mut code = Vec::new();
        for rule in rules.iter().filter(|rule| self.modes.contains(&rule.mode)) {
            for clause in self.clauses_for_all(rule.tests) {
                code.extend(compile_clause(&clause, rule.action));
            }
        }
        code
    }

    /// Returns clauses of which at least one holds exactly if a system call passes all `tests`. A
    /// clause is a list of comparisons that must all hold, so this is the disjunctive normal form.
    fn clauses_for_all(&self, tests: &[Test]) -> Vec<Clause> {
        // Start with the empty clause, which always holds. Each test then multiplies out as in
        // `(a || b) && (c || d)` = `a && c || b && c || a && d || b && d`.
        let mut clauses = vec![Clause::new()];
        for test in tests {
            let mut product = Vec::new();
            for alternative in self.clauses_for(*test) {
                for clause in &clauses {
                    product.push([&clause[..], &alternative[..]].concat());
                }
            }
            clauses = product;
        }
        clauses
    }

    /// Expresses `test`, a condition on a system call, as clauses for the seccomp filter. The test
    /// passes if any clause (outer vector) holds, and a clause holds if all its comparisons (inner
    /// vector) do. `index` selects an argument of the call.
    fn clauses_for(&self, test: Test) -> Vec<Clause> {
        let equals = |index, value: u32| Comparison::equals(argument(index), value);
        let has_any_bit =
            |index, bits: c_int| Comparison::new(argument(index), BPF_JSET, bits as u32);
        match test {
            Test::HasAnyBit(index, bits) => vec![vec![has_any_bit(index, bits)]],
            Test::HasNoBit(index, bits) => vec![vec![has_any_bit(index, bits).negated()]],
            Test::IsOneOf(index, values) => {
                Vec::from_iter(values.iter().map(|it| vec![equals(index, *it as u32)]))
            }
            Test::IsNoneOf(index, values) => {
                let differences = values.iter().map(|it| equals(index, *it as u32).negated());
                vec![differences.collect()]
            }
            // BPF compares 32 bits at a time, so test the two halves of the argument separately.
            Test::Above(index, limit) => vec![
                vec![Comparison::new(argument(index), BPF_JGT, limit)],
                vec![Comparison::new(argument(index) + UPPER_HALF, BPF_JGT, 0)],
            ],
            Test::IsOwnUser(index) => vec![vec![equals(index, geteuid().as_raw())]],
            Test::IsOwnGroup(index) => vec![vec![equals(index, getegid().as_raw())]],
            Test::IsFromLoader => clauses_for_caller_in(self.loader.clone()),
        }
    }
}

/// Compiles a further filter that stops the program's calls which can close, replace or reposition
/// `descriptor`. The first filter stops all calls of another ABI.
pub(super) fn compile_descriptor_watch(descriptor: c_int) -> Vec<BpfInstruction> {
    let mut program = Vec::new();
    for (number, index) in syscall_table::PINNED_DESCRIPTOR_CALLS {
        let is_call = Comparison::equals(NUMBER, number as u32);
        // The stub and the handler are in the page before `DATA`.
        for is_injected in clauses_for_caller_in(RESERVED.start..DATA) {
            let clause = [vec![is_call], is_injected].concat();
            program.extend(compile_clause(&clause, Action::Allow));
        }
        let mut clause = vec![is_call];
        clause.extend(index.map(|it| Comparison::equals(argument(it), descriptor as u32)));
        program.extend(compile_clause(&clause, Action::Stop));
    }
    program.extend(compile_unconditional(Action::Allow));
    program
}

/// The code for consecutive call numbers, up to the first number of the next segment.
struct Segment {
    first_number: u32,
    code: Vec<BpfInstruction>,
}

/// A test of one 32-bit word of `struct seccomp_data`.
#[derive(Debug, Clone, Copy)]
struct Comparison {
    offset: u32,
    /// A conditional jump of BPF, such as `BPF_JEQ`.
    operator: u32,
    operand: u32,
    is_negated: bool,
}

/// Comparisons that must all hold.
type Clause = Vec<Comparison>;

impl Comparison {
    fn new(offset: u32, operator: u32, operand: u32) -> Self {
        Self {
            offset,
            operator,
            operand,
            is_negated: false,
        }
    }

    fn equals(offset: u32, operand: u32) -> Self {
        Self::new(offset, BPF_JEQ, operand)
    }

    fn negated(self) -> Self {
        Self {
            is_negated: !self.is_negated,
            ..self
        }
    }
}

/// Returns seccomp clauses (lists of comparisons that must all hold), of which one holds if a
/// system call's instruction pointer is in `code`.
///
/// BPF compares only 32 bits at a time. Each clause therefore fixes the upper half of the address,
/// and tests the lower half against the part of `code` in that aligned 4 GiB block.
fn clauses_for_caller_in(code: Range<u64>) -> Vec<Clause> {
    const BLOCK_BYTES: u64 = 1 << 32;
    let mut clauses = Vec::new();
    for block in code.start / BLOCK_BYTES..code.end.div_ceil(BLOCK_BYTES) {
        let first = code.start.max(block * BLOCK_BYTES);
        let last = code.end.min((block + 1) * BLOCK_BYTES) - 1;
        clauses.push(vec![
            Comparison::equals(INSTRUCTION_POINTER + UPPER_HALF, block as u32),
            Comparison::new(INSTRUCTION_POINTER, BPF_JGE, first as u32),
            Comparison::new(INSTRUCTION_POINTER, BPF_JGT, last as u32).negated(),
        ]);
    }
    clauses
}

/// Returns BPF code that finds the system call's number, which is in the accumulator, among the
/// sorted `segments` by binary search, and runs the code of its segment. A segment covers the
/// numbers from its `first_number` up to that of the next.
fn compile_search(segments: &[Segment]) -> Vec<BpfInstruction> {
    if let [only] = segments {
        return only.code.clone();
    }
    let (lower, upper) = segments.split_at(segments.len() / 2);
    let lower_code = compile_search(lower);
    // If the number is in the upper half, jump over the code for the lower half. A conditional jump
    // can skip only 255 instructions, so it merely selects or skips an unconditional one.
    let mut code = vec![
        branch(BPF_JGE, upper[0].first_number, 0, 1),
        statement(BPF_JMP | BPF_JA, lower_code.len() as u32),
    ];
    code.extend(lower_code);
    code.extend(compile_search(upper));
    code
}

/// Returns BPF code for the seccomp filter that takes `action` if all comparisons of `clause` hold,
/// and otherwise falls through to the code that follows. An empty clause always holds.
fn compile_clause(clause: &[Comparison], action: Action) -> Vec<BpfInstruction> {
    let mut code = Vec::new();
    for (index, comparison) in clause.iter().enumerate() {
        // A failed comparison jumps over the rest of this code: two instructions for each later
        // comparison, and one for the action.
        let remaining = 2 * (clause.len() - index - 1) + 1;
        let to_end = u8::try_from(remaining).expect("the table has only short clauses");
        let Comparison {
            operator, operand, ..
        } = *comparison;
        code.push(load(comparison.offset));
        // The last two arguments are the instructions to skip if the operator holds, and if not.
        code.push(if comparison.is_negated {
            branch(operator, operand, to_end, 0)
        } else {
            branch(operator, operand, 0, to_end)
        });
    }
    code.push(statement(BPF_RET, return_value(action)));
    code
}

fn compile_unconditional(action: Action) -> Vec<BpfInstruction> {
    compile_clause(&[], action)
}

fn return_value(action: Action) -> u32 {
    match action {
        Action::Allow => SECCOMP_RET_ALLOW,
        Action::Stop => SECCOMP_RET_TRACE,
        Action::Translate => SECCOMP_RET_TRACE | ONLY_TRANSLATED,
        Action::Fail(error) => SECCOMP_RET_ERRNO | error as u32,
    }
}

fn statement(code: u32, operand: u32) -> BpfInstruction {
    BpfInstruction {
        code: code as u16,
        jumps: [0; 2],
        operand,
    }
}

fn load(offset: u32) -> BpfInstruction {
    statement(BPF_LD | BPF_W | BPF_ABS, offset)
}

/// Compares the accumulator with `operand`, and skips one of two numbers of instructions.
fn branch(operator: u32, operand: u32, skip_if_true: u8, skip_if_false: u8) -> BpfInstruction {
    BpfInstruction {
        jumps: [skip_if_true, skip_if_false],
        ..statement(BPF_JMP | operator, operand)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An address in the loader, which crosses a multiple of 4 GiB, and one in the program.
    const IN_LOADER: u64 = 1 << 40;
    const IN_PROGRAM: u64 = 0x40_0000;

    fn compile(modes: &[Mode]) -> Vec<BpfInstruction> {
        let filter = Filter {
            modes: modes.iter().copied().chain([Mode::Always]).collect(),
            loader: IN_LOADER - 4096..IN_LOADER + 4096,
        };
        filter.compile()
    }

    /// Interprets `program` for a call at `address`.
    fn run(program: &[BpfInstruction], number: c_long, address: u64, arguments: &[u64]) -> u32 {
        let mut fields = [0; 8];
        fields[0] = u64::from(AUDIT_ARCH) << 32 | u64::from(number as u32);
        fields[1] = address;
        fields[2..2 + arguments.len()].copy_from_slice(arguments);
        let words: [u32; 16] = zerocopy::transmute!(fields);
        let mut accumulator = 0;
        let mut next = 0;
        loop {
            let BpfInstruction {
                code,
                jumps,
                operand,
            } = program[next];
            let skip_for = |holds: bool| usize::from(if holds { jumps[0] } else { jumps[1] });
            next += 1;
            match u32::from(code) {
                BPF_RET => return operand,
                code if code == BPF_LD | BPF_W | BPF_ABS => {
                    accumulator = words[operand as usize / 4]
                }
                code => match code & !BPF_JMP {
                    BPF_JA => next += operand as usize,
                    BPF_JEQ => next += skip_for(accumulator == operand),
                    BPF_JGE => next += skip_for(accumulator >= operand),
                    BPF_JGT => next += skip_for(accumulator > operand),
                    BPF_JSET => next += skip_for(accumulator & operand != 0),
                    _ => panic!("unknown instruction {code:#x}"),
                },
            }
        }
    }

    #[test]
    fn the_filter_selects_calls_by_mode_caller_and_arguments() {
        use Action::{Allow, Fail, Stop, Translate};
        use Mode::{Always, CheckedPaths, Restored, TranslatedIds};
        let creating = [0, 0, O_CREAT as u64];
        let cases: &[(Mode, c_long, u64, &[u64], Action)] = &[
            (Always, SYS_read, IN_PROGRAM, &[], Allow),
            (Always, SYS_write, IN_PROGRAM, &[], Stop),
            (Always, SYS_write, HANDLER + 100, &[], Allow),
            (Always, SYS_pwritev, HANDLER + 100, &[], Stop),
            (Always, SYS_openat, IN_PROGRAM, &[], Allow),
            (Always, SYS_openat, IN_PROGRAM, &creating, Stop),
            (Always, SYS_openat, IN_LOADER - 1, &[], Stop),
            (Always, SYS_openat, IN_LOADER + 1, &[], Stop),
            (Restored, SYS_openat, IN_PROGRAM, &[], Stop),
            (Always, SYS_munmap, IN_PROGRAM, &[0, 4096], Allow),
            (Always, SYS_munmap, IN_PROGRAM, &[0, 1 << 32], Stop),
            (Always, SYS_faccessat, IN_PROGRAM, &[], Allow),
            (CheckedPaths, SYS_faccessat, IN_PROGRAM, &[], Stop),
            (
                TranslatedIds,
                SYS_kill,
                IN_PROGRAM,
                &[5, SIGURG as u64],
                Translate,
            ),
            (
                TranslatedIds,
                SYS_kill,
                IN_PROGRAM,
                &[5, SIGTERM as u64],
                Stop,
            ),
            (Always, SYS_io_uring_setup, IN_PROGRAM, &[], Fail(ENOSYS)),
            (Always, 400, IN_PROGRAM, &[], Fail(ENOSYS)),
            (Always, 1 << 30, IN_PROGRAM, &[], Fail(ENOSYS)),
            (Always, -1, IN_PROGRAM, &[], Allow),
        ];
        for case @ &(mode, number, address, arguments, action) in cases {
            let result = run(&compile(&[mode]), number, address, arguments);
            assert_eq!(result, return_value(action), "{case:?}");
        }
    }
}

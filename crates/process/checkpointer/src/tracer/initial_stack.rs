//! The stack with which the kernel starts a new program (System V ABI, "Process Initialization").
//!
//! ```text
//!   stack pointer                                                                       end
//!   │ argc │ argv, 0 │ envp, 0 │ auxiliary vector │ … │ arguments │ environment │ path │ 0 │
//! ```
//!
//! It has most of what the tracer must know after an `execve`. One read of it costs a fraction of
//! the corresponding files in `/proc`, which matters to scripts that start many short programs.

use std::io;

use super::Tracee;
use crate::sys;

const WORD_BYTES: usize = size_of::<u64>();
/// Size of the first read, which suffices for all but long command lines and environments.
const USUAL_BYTES: usize = 16 << 10;

/// A copy of the stack of a process that has just executed a 64-bit program.
#[derive(Debug)]
pub(crate) struct InitialStack {
    /// The address of the first byte.
    start: u64,
    bytes: Vec<u8>,
}

impl InitialStack {
    /// Reads the stack of the stopped `tracee`, from its `stack_pointer` to the end.
    pub(super) fn read(tracee: Tracee, stack_pointer: u64) -> io::Result<Self> {
        let mut requested = USUAL_BYTES;
        loop {
            let mut bytes = vec![0; requested];
            let range = stack_pointer..stack_pointer + requested as u64;
            let count = sys::read_memory(tracee.tid, &[range], &mut bytes)?;
            bytes.truncate(count);
            if let Some(stack) = Self::parse(stack_pointer, bytes) {
                return Ok(stack);
            }
            if count < requested {
                return Err(io::Error::other("the initial stack is incomplete"));
            }
            requested *= 4;
        }
    }

    /// Returns `None` unless `bytes`, which are at the address `start`, reach the end of the stack.
    fn parse(start: u64, bytes: Vec<u8>) -> Option<Self> {
        let mut stack = Self { start, bytes };
        let path = stack.auxiliary_value(libc::AT_EXECFN)?;
        let length = stack.offset_after_string(stack.offset_of(path)?)? + WORD_BYTES;
        if length > stack.bytes.len() {
            return None;
        }
        stack.bytes.truncate(length);
        Some(stack)
    }

    /// Returns the address that follows the stack.
    pub(super) fn end(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }

    /// Returns the program's arguments, each followed by a NUL, like `/proc/PID/cmdline`.
    pub(super) fn command_line(&self) -> Option<&[u8]> {
        let count = self.word(0)?;
        let first = self.offset_of(self.word(1)?)?;
        let end = (0..count).try_fold(first, |offset, _| self.offset_after_string(offset))?;
        Some(&self.bytes[first..end])
    }

    /// Returns the address of the array of environment variables, as `execve` expects it.
    pub(super) fn environment_address(&self) -> Option<u64> {
        Some(self.start + (self.environment_index()? * WORD_BYTES) as u64)
    }

    /// Returns the value of the environment variable `name`.
    pub(super) fn variable(&self, name: &str) -> Option<&[u8]> {
        let addresses = (self.environment_index()?..).map_while(|index| self.word(index));
        addresses.take_while(|it| *it != 0).find_map(|address| {
            let start = self.offset_of(address)?;
            let entry = &self.bytes[start..self.offset_after_string(start)? - 1];
            entry.strip_prefix(name.as_bytes())?.strip_prefix(b"=")
        })
    }

    /// Returns the index of the word that follows `argc`, the arguments and their terminator.
    fn environment_index(&self) -> Option<usize> {
        Some(1 + self.word(0)? as usize + 1)
    }

    /// Returns the path that the process has passed to `execve`, if it is valid UTF-8.
    pub(super) fn executed_path(&self) -> Option<&str> {
        let start = self.offset_of(self.auxiliary_value(libc::AT_EXECFN)?)?;
        let terminator = self.offset_after_string(start)? - 1;
        str::from_utf8(&self.bytes[start..terminator]).ok()
    }

    /// Returns the value of `key`, such as `AT_BASE`, in the auxiliary vector.
    pub(crate) fn auxiliary_value(&self, key: u64) -> Option<u64> {
        self.word(self.index_of_value(key)?)
    }

    /// Returns the address of the value of `key` in the auxiliary vector.
    pub(crate) fn auxiliary_address(&self, key: u64) -> Option<u64> {
        Some(self.start + (self.index_of_value(key)? * WORD_BYTES) as u64)
    }

    fn index_of_value(&self, key: u64) -> Option<usize> {
        let mut index = self.environment_index()?;
        // Skip the environment.
        while self.word(index)? != 0 {
            index += 1;
        }
        index += 1;
        loop {
            match self.word(index)? {
                found if found == key => return Some(index + 1),
                libc::AT_NULL => return None,
                _ => index += 2,
            }
        }
    }

    fn word(&self, index: usize) -> Option<u64> {
        let (words, _) = self.bytes.as_chunks();
        words.get(index).copied().map(u64::from_ne_bytes)
    }

    fn offset_of(&self, address: u64) -> Option<usize> {
        address.checked_sub(self.start).map(|it| it as usize)
    }

    /// Returns the offset that follows the NUL of the string at `offset`.
    fn offset_after_string(&self, offset: usize) -> Option<usize> {
        Some(offset + memchr::memchr(0, self.bytes.get(offset..)?)? + 1)
    }
}

#[cfg(test)]
mod tests {
    use libc::{AT_BASE, AT_EXECFN, AT_NULL, AT_PHDR};
    use zerocopy::IntoBytes as _;

    use super::*;

    const START: u64 = 0x1000;

    fn example() -> Vec<u8> {
        let strings = START + 12 * 8;
        let pointers = [2, strings, strings + 3, 0, strings + 4, 0];
        let auxiliary = [AT_BASE, 77, AT_EXECFN, strings + 8, AT_NULL, 0];
        let text = b"sh\0\0A=1\0/bin/sh\0";
        [pointers.as_bytes(), auxiliary.as_bytes(), text, &[0; 8]].concat()
    }

    #[test]
    fn the_stack_ends_before_an_adjacent_mapping() {
        let stack = InitialStack::parse(START, [example(), vec![1; 64]].concat()).unwrap();
        assert_eq!(stack.end(), START + example().len() as u64);
        assert_eq!(stack.command_line(), Some(&b"sh\0\0"[..]));
        assert_eq!(stack.variable("A"), Some(&b"1"[..]));
        assert_eq!(stack.executed_path(), Some("/bin/sh"));
        assert_eq!(stack.auxiliary_value(AT_BASE), Some(77));
        assert_eq!(stack.auxiliary_address(AT_BASE), Some(START + 7 * 8));
        assert_eq!(stack.auxiliary_value(AT_PHDR), None);
    }

    #[test]
    fn a_part_of_the_stack_is_not_taken_for_the_whole() {
        for length in 0..example().len() {
            assert!(InitialStack::parse(START, example()[..length].to_vec()).is_none());
        }
    }
}

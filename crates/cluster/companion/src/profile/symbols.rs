//! Translates addresses to symbols and source lines, and unwinds copies of stacks.

use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;

use addr2line::gimli::{
    BaseAddresses, Dwarf, EhFrame, EndianSlice, LittleEndian, UnwindContext, UnwindSection as _,
};
use object::read::elf::ElfFile64;
use object::{Object as _, ObjectSection as _, ObjectSegment as _, ObjectSymbol as _, SymbolKind};
use plurix_checkpointer::PAGE_BYTES;

use crate::arch::{Frame, FrameRule};

/// Prefixes of the names of libraries that allocate on behalf of the program.
const RUNTIME_LIBRARIES: &str = "libc. libc- libc++ libstdc++ libgfortran libgomp ld.so";
/// Parts of the names of allocation functions, which identify them in a static executable.
const ALLOCATORS: &str = "malloc calloc realloc memalign aligned_alloc morecore mmap mremap brk";
/// Prefixes of the mangled names of `operator new` and of the C++ standard library.
const CPP_LIBRARY: &str = "_Znw _Zna _ZSt _ZNSt _ZNKSt _ZN9__gnu_cxx";
/// Prefixes of the names of synchronization functions, without leading underscores.
const SYNCHRONIZATION: &str = "pthread_ sem_ lll_ GOMP_ gomp_ omp_";
/// Maximum number of stack frames to search for an allocation site.
const FRAMES_MAX: usize = 32;
/// Longer names are truncated.
const NAME_CHARS_MAX: usize = 80;

type Reader<'a> = EndianSlice<'a, LittleEndian>;

/// Returns the end and the name of each function and variable in `elf`, by its start. `bias`
/// converts addresses in the file to those in the process.
fn read_symbols<'a>(
    elf: &ElfFile64<'a, object::Endianness>,
    bias: u64,
) -> BTreeMap<u64, (u64, &'a str)> {
    let mut symbols = BTreeMap::new();
    for symbol in elf.symbols().chain(elf.dynamic_symbols()) {
        let has_address = symbol.kind() != SymbolKind::Tls && !symbol.is_undefined();
        if has_address
            && symbol.size() > 0
            && let Ok(name) = symbol.name()
        {
            let start = symbol.address().wrapping_add(bias);
            symbols.insert(start, (start + symbol.size(), name));
        }
    }
    symbols
}

/// Returns the contents of the section `name`, which are empty if it is missing. A compressed
/// section would need its own buffer, and is treated as missing.
fn read_section<'a>(elf: &ElfFile64<'a, object::Endianness>, name: &str) -> Reader<'a> {
    let section = elf.section_by_name(name);
    match section.map(|header| header.uncompressed_data()) {
        Some(Ok(Cow::Borrowed(bytes))) => Reader::new(bytes, LittleEndian),
        _ => Reader::new(&[], LittleEndian),
    }
}

/// An executable or a library.
pub(super) struct Module<'a> {
    pub(super) name: &'a str,
    range: Range<u64>,
    /// The difference between addresses in the process and in the file.
    bias: u64,
    /// The end and the name of each symbol, by its start.
    symbols: BTreeMap<u64, (u64, &'a str)>,
    lines: Option<addr2line::Context<Reader<'a>>>,
    unwind_table: Option<(EhFrame<Reader<'a>>, BaseAddresses)>,
    /// Caches the search in `unwind_table`, which is linear.
    rules: RefCell<BTreeMap<u64, Option<FrameRule>>>,
}

impl<'a> Module<'a> {
    /// Reads the symbols, the source lines and the unwind tables of the ELF file `contents`, whose
    /// first segment is mapped at `start` in the process. Returns `None` if the file is malformed.
    pub(super) fn parse(name: &'a str, start: u64, contents: &'a [u8]) -> Option<Self> {
        let elf = ElfFile64::<object::Endianness>::parse(contents).ok()?;
        let lowest = elf.segments().map(|segment| segment.address()).min()?;
        let end = elf
            .segments()
            .map(|segment| segment.address() + segment.size())
            .max()?;
        let lowest_page = lowest - lowest % PAGE_BYTES;
        // Adding the bias to an address in the file gives the address in the process.
        let bias = start.wrapping_sub(lowest_page);
        let symbols = read_symbols(&elf, bias);

        // The DWARF sections map instructions to source lines.
        let dwarf = Dwarf::load(|id| Ok::<_, ()>(read_section(&elf, id.name()))).ok()?;
        // `.eh_frame` has pointers that are relative to the section, so keep its address with it.
        let unwind_table = elf.section_by_name(".eh_frame").map(|header| {
            let bases = BaseAddresses::default().set_eh_frame(header.address());
            (EhFrame::from(read_section(&elf, ".eh_frame")), bases)
        });
        Some(Self {
            name,
            range: start..end.wrapping_add(bias),
            bias,
            symbols,
            lines: addr2line::Context::from_dwarf(dwarf).ok(),
            unwind_table,
            rules: RefCell::default(),
        })
    }

    /// Returns the mangled name of the symbol that contains `address`.
    fn symbol(&self, address: u64) -> Option<&'a str> {
        let (_, (end, name)) = self.symbols.range(..=address).next_back()?;
        (address < *end).then_some(name)
    }

    /// Returns the name of the variable or the function at `address`.
    pub(super) fn name_at(&self, address: u64) -> Option<String> {
        self.symbol(address).map(demangle)
    }

    /// Describes `instruction` as `function (file:line)`, from the debug information. Code that was
    /// inlined from the C++ standard library is attributed to its caller, which the user can
    /// change.
    fn source_line(&self, instruction: u64) -> Option<String> {
        // Subtracting the bias gives the address in the file.
        let lookup = self.lines.as_ref()?.find_frames(instruction - self.bias);
        // The frames are the inlined calls at the instruction, the innermost first. Debug
        // information in separate files is not loaded.
        let mut frames = lookup.skip_all_loads().ok()?;
        let mut readable_frames = std::iter::from_fn(|| frames.next().ok()?);
        readable_frames.find_map(|frame| self.describe_frame(frame, instruction))
    }

    /// Describes `frame`, one of the inlined calls at `instruction`, as `function (file:line)`.
    /// Returns `None` if it lacks information, or is in the C++ standard library.
    fn describe_frame(
        &self,
        frame: addr2line::Frame<'_, Reader<'a>>,
        instruction: u64,
    ) -> Option<String> {
        let location = frame.location?;
        let path = location.file?;
        if path.contains("/include/c++/") {
            return None;
        }
        let function = match frame.function.as_ref().map(|function| function.raw_name()) {
            Some(Ok(name)) => demangle(&name),
            _ => self.name_at(instruction)?,
        };
        let file = path.rsplit('/').next()?;
        Some(format!("{function} ({file}:{})", location.line?))
    }

    /// Returns whether `instruction` is in code that allocates memory on the program's behalf.
    fn is_allocator(&self, instruction: u64) -> bool {
        let symbol = self.symbol(instruction).unwrap_or_default();
        let is_c_allocator = ALLOCATORS.split(' ').any(|it| symbol.contains(it));
        has_any_prefix(self.name, RUNTIME_LIBRARIES)
            || has_any_prefix(symbol, CPP_LIBRARY)
            || is_c_allocator
    }

    /// Looks up in `.eh_frame` how to find the caller of the function that is executing
    /// `instruction`. The result is cached, because the search is linear.
    fn frame_rule(&self, instruction: u64) -> Option<FrameRule> {
        let find = || {
            let (eh_frame, bases) = self.unwind_table.as_ref()?;
            let mut context = UnwindContext::new();
            let address = instruction - self.bias;
            let row = eh_frame
                .unwind_info_for_address(bases, &mut context, address, EhFrame::cie_from_offset)
                .ok()?;
            FrameRule::from_row(row)
        };
        let mut rules = self.rules.borrow_mut();
        *rules.entry(instruction).or_insert_with(find)
    }
}

/// All modules of a process.
pub(super) struct Symbols<'a>(pub(super) Vec<Module<'a>>);

impl<'a> Symbols<'a> {
    pub(super) fn module(&self, address: u64) -> Option<&Module<'a>> {
        self.0.iter().find(|it| it.range.contains(&address))
    }

    /// Describes an instruction as precisely as the symbols and the debug information allow.
    pub(super) fn describe(&self, instruction: u64) -> String {
        let Some(module) = self.module(instruction) else {
            return "unknown code".to_owned();
        };
        if let Some(source_line) = module.source_line(instruction) {
            source_line
        } else if let Some(function) = module.name_at(instruction) {
            format!("{function} ({})", module.name)
        } else {
            format!("{}+{:#x}", module.name, instruction - module.bias)
        }
    }

    /// Returns whether an instruction belongs to the OpenMP runtime or to a pthreads function.
    pub(super) fn is_synchronization(&self, instruction: u64) -> bool {
        self.module(instruction).is_some_and(|module| {
            let symbol = module.symbol(instruction).unwrap_or_default();
            has_any_prefix(module.name, "libgomp libomp libiomp")
                || has_any_prefix(symbol.trim_start_matches('_'), SYNCHRONIZATION)
        })
    }

    /// Returns the address of the call with which the program has allocated a heap block.
    /// `registers` (`rip`, `rsp`, `rbp`) and `stack` were copied during the allocation, and are
    /// unwound up to the first frame outside the allocator. Returns `None` if that fails.
    pub(super) fn allocation_site(&self, registers: [u64; 3], stack: &[u8]) -> Option<u64> {
        let mut frame = Frame::new(registers);
        let stack_start = frame.stack_pointer;
        let read = |address: u64| {
            let bytes = stack.get(address.checked_sub(stack_start)? as usize..)?;
            bytes.first_chunk().map(|word| u64::from_le_bytes(*word))
        };
        for _ in 0..FRAMES_MAX {
            // A return address follows its call, so the preceding byte lies within the call.
            let call = frame.next_instruction.checked_sub(1)?;
            let module = self.module(call)?;
            if !module.is_allocator(call) {
                return Some(call);
            }
            frame = frame.caller(module.frame_rule(call)?, read)?;
        }
        None
    }
}

/// Returns whether `name` starts with one of the blank-separated `prefixes`.
fn has_any_prefix(name: &str, prefixes: &str) -> bool {
    prefixes.split(' ').any(|it| name.starts_with(it))
}

/// Returns the readable name of a C++, Rust or GNU Fortran symbol, truncated to `NAME_CHARS_MAX`.
fn demangle(symbol: &str) -> String {
    // GNU Fortran names a member of a module `__module_MOD_name`.
    let fortran = symbol.strip_prefix("__");
    let name = match fortran.and_then(|rest| rest.split_once("_MOD_")) {
        Some((module, name)) => format!("{module}::{name}").into(),
        // Demangle only C++ and Rust prefixes. A C name such as `i` would be read as a type.
        None if has_any_prefix(symbol, "_Z _R") => addr2line::demangle_auto(symbol.into(), None),
        None => symbol.into(),
    };
    match name.char_indices().nth(NAME_CHARS_MAX) {
        Some((end, _)) => format!("{}...", &name[..end]),
        None => name.into_owned(),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn names_of_all_languages_are_demangled() {
        let names = ["i", "_ZN4grid5cellsE", "__grid_MOD_cells"].map(super::demangle);
        assert_eq!(names, ["i", "grid::cells", "grid::cells"]);
    }
}

//! The registers of a thread, in a form that does not depend on the CPU model.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use zerocopy::IntoBytes as _;

use super::xsave::{self, HOST_LAYOUT, RegisterLayout};
use crate::arch::Registers;
use crate::error::{Context as _, Error, Result};
use crate::sys::Pid;
use crate::sys::ptrace;

/// The parts of the XSAVE area that are the same on all CPUs: the x87 and SSE registers, and the
/// bitmap of the components that are in use.
const XSAVE_LEGACY: Range<usize> = 0..464;
const XSAVE_BITMAP: Range<usize> = 512..520;
/// The bits of x87 and SSE in the bitmap of XSAVE components.
const XSAVE_LEGACY_COMPONENTS: u64 = 0b11;
/// The XSAVE components of the protection keys and of the AMX tile data.
const XSAVE_PKRU: u32 = 9;
pub(crate) const XSAVE_TILE_DATA: u32 = 18;
const ACTION: &str = "transfer the registers of a thread";

/// All registers of a thread.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Context {
    pub(crate) registers: Registers,
    legacy_registers: Vec<u8>,
    /// The XSAVE components in use, by index. Their offsets differ between CPU vendors.
    components: Vec<(u32, Vec<u8>)>,
}

impl Context {
    /// Combines `registers` with the floating-point and vector registers of a stopped thread.
    pub(crate) fn read(tid: Pid, registers: Registers) -> Result<Self> {
        let area = xsave::read_area(tid).context(ACTION)?;
        Ok(Self::decode(registers, &area, &HOST_LAYOUT))
    }

    /// Builds a thread's register state in a form that can be restored on another CPU model, from
    /// its general `registers` and its XSAVE `area` (the floating-point and vector registers).
    ///
    /// The offsets of the area's components differ between CPUs. Each component in use is therefore
    /// cut out according to `layout`, that of the CPU that wrote the area, and stored by its index.
    pub(crate) fn decode(registers: Registers, area: &[u8], layout: &RegisterLayout) -> Self {
        // The area's header has one bit for each component that is in use.
        let mut bitmap = 0_u64;
        bitmap.as_mut_bytes().copy_from_slice(&area[XSAVE_BITMAP]);
        let copy_component = |(index, range): (&u32, &Range<usize>)| {
            Some((*index, area.get(range.clone())?.to_vec()))
        };
        let components = layout.select(bitmap).filter_map(copy_component);
        Self {
            registers,
            legacy_registers: area[XSAVE_LEGACY].to_vec(),
            components: components.collect(),
        }
    }

    /// Returns whether the AMX tile registers are in use. A new process may not use them.
    pub(crate) fn uses_tiles(&self) -> bool {
        self.components.iter().any(|it| it.0 == XSAVE_TILE_DATA)
    }

    /// Replaces the registers of a stopped thread.
    pub(crate) fn write(&self, tid: Pid) -> Result<()> {
        xsave::write_area(tid, &self.to_host_area(tid)?).context(ACTION)?;
        ptrace::set_registers(tid, self.registers).context(ACTION)
    }

    /// Builds an XSAVE area in this CPU's layout from the saved floating-point and vector
    /// registers, which may come from another CPU model. Fails if they use a component that this
    /// CPU lacks, unless `can_drop_component` permits omitting it.
    fn to_host_area(&self, tid: Pid) -> Result<Vec<u8>> {
        // Start from the current area of thread `tid`, which has the size that the kernel expects.
        let mut area = xsave::read_area(tid).context(ACTION)?;
        area[XSAVE_LEGACY].copy_from_slice(&self.legacy_registers);

        // One bit for each component in use.
        let mut bitmap = XSAVE_LEGACY_COMPONENTS;
        for (index, bytes) in &self.components {
            if let Some(destination) = host_component_mut(&mut area, *index, bytes.len()) {
                destination.copy_from_slice(bytes);
                bitmap |= 1 << index;
            } else if !can_drop_component(*index, bytes) {
                return Err(Error::Unsuitable(format!(
                    "the CPU lacks registers that the program uses (XSAVE component {index}); use \
                     a host with the same or a newer CPU"
                )));
            }
        }
        area[XSAVE_BITMAP].copy_from_slice(bitmap.as_bytes());
        Ok(area)
    }
}

/// Returns the bytes of component `index` in an XSAVE `area` of this CPU, or `None` if the CPU
/// lacks that component or has it with another `size`.
fn host_component_mut(area: &mut [u8], index: u32, size: usize) -> Option<&mut [u8]> {
    let bytes = area.get_mut(HOST_LAYOUT.component(index)?)?;
    (bytes.len() == size).then_some(bytes)
}

/// Returns whether a thread can continue on a CPU that lacks the XSAVE component `index`, whose
/// saved contents are `bytes`.
fn can_drop_component(index: u32, bytes: &[u8]) -> bool {
    // The protection key register holds only access rights that such a CPU cannot enforce. Zeros
    // are a component's initial value, with which a CPU may still report it as in use.
    index == XSAVE_PKRU || bytes.iter().all(|it| *it == 0)
}

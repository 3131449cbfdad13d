//! Tests of views at fixed addresses, as used by C programs.

use std::ptr::with_exposed_provenance_mut;
use std::sync::Mutex;

use super::*;
use crate::with_fault_stack;

const PAGE: u64 = PAGE_BYTES as u64;
/// An address at which a process normally has no mapping.
const ADDRESS: usize = 0x1357_0000_0000;

/// Fault handler that grants every requested access.
struct GrantingHandler(Arc<Mutex<View>>);

impl FaultHandler for GrantingHandler {
    fn fault(&self, page: PageNumber, required: Access) {
        set_page(&mut self.0.lock().unwrap(), page.0, required);
    }
}

#[test]
fn segments_are_mapped_at_requested_addresses() {
    for (index, mechanism) in [(0, Mechanism::Userfault), (1, Mechanism::Mprotect)] {
        let address = ADDRESS + (index << 30);
        let segments = vec![2 * PAGE..4 * PAGE, 6 * PAGE..8 * PAGE];
        // SAFETY: nothing is mapped at these addresses, and no other test uses them.
        let addresses = unsafe { FixedAddresses::new(address, 2 * PAGE, segments) };
        let Ok(view) = View::reserve_at(8 * PAGE, Some(mechanism), Some(&addresses)) else {
            // This protection mechanism is unavailable here. Skip it silently, because
            // `native_views` already prints a notice in other tests.
            continue;
        };
        let view = Arc::new(Mutex::new(view));
        let handler = Arc::new(GrantingHandler(Arc::clone(&view)));
        view.lock().unwrap().set_fault_handler(handler).unwrap();
        let values = [(0, 11_u64), (1, 12), (4, 13), (5, 14)];
        with_fault_stack(|| {
            for (page, value) in values {
                let pointer = with_exposed_provenance_mut::<u64>(address + page * PAGE_BYTES);
                // SAFETY: the page is within a segment, and the fault handler makes it writable.
                unsafe { pointer.write_volatile(value) };
            }
        })
        .unwrap();
        let view = view.lock().unwrap();
        for (page, value) in values {
            let bytes = page_of(&view, page as u32 + 2);
            assert_eq!(bytes[..8], value.to_le_bytes(), "{mechanism}: {page}");
        }
        assert_eq!(view.access(PageNumber(4)), Access::None);
    }
}

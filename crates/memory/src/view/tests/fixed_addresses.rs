//! Views at addresses that the program has chosen: what C programs have.

use std::ptr::with_exposed_provenance_mut;
use std::sync::Mutex;

use super::*;
use crate::with_fault_stack;

const PAGE: u64 = PAGE_BYTES as u64;
/// No process has anything there by itself.
const ADDRESS: usize = 0x1357_0000_0000;

/// Opens each page that is touched.
struct GrantingHandler(Arc<Mutex<View>>);

impl FaultHandler for GrantingHandler {
    fn fault(&self, page: PageNumber, required: Access) {
        self.0
            .lock()
            .unwrap()
            .set_access(page.into(), required)
            .unwrap();
    }
}

#[test]
fn segments_are_mapped_at_requested_addresses() {
    for (index, mechanism) in [Mechanism::Userfault, Mechanism::Mprotect]
        .into_iter()
        .enumerate()
    {
        let address = ADDRESS + (index << 30);
        let segments = vec![2 * PAGE..4 * PAGE, 6 * PAGE..8 * PAGE];
        // SAFETY: nothing is mapped there, and nobody else uses these addresses.
        let addresses = unsafe { FixedAddresses::new(address, 2 * PAGE, segments) };
        let Ok(view) = View::reserve_at(8 * PAGE, Some(mechanism), Some(&addresses)) else {
            // `native_views` says which one this machine lacks.
            continue;
        };
        let view = Arc::new(Mutex::new(view));
        let handler = Arc::new(GrantingHandler(Arc::clone(&view)));
        view.lock().unwrap().set_fault_handler(handler).unwrap();
        let values = [(0, 11_u64), (1, 12), (4, 13), (5, 14)];
        with_fault_stack(|| {
            for (page, value) in values {
                let pointer = with_exposed_provenance_mut::<u64>(address + page * PAGE_BYTES);
                // SAFETY: the page lies in a part, and is opened when it is touched.
                unsafe { pointer.write_volatile(value) };
            }
        })
        .unwrap();
        let view = view.lock().unwrap();
        for (page, value) in values {
            let mut bytes = [0; PAGE_BYTES];
            view.read_page(PageNumber(page as u32 + 2), &mut bytes);
            assert_eq!(
                bytes[..8],
                value.to_le_bytes(),
                "page {page} by {mechanism}"
            );
        }
        assert_eq!(view.access(PageNumber(4)), Access::None);
    }
}

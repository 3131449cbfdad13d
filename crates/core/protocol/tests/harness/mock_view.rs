//! An in-memory view of weakly consistent pages for tests and models. It enforces access rights on
//! every load and store.

use std::collections::BTreeMap;
use std::fmt;

use plurix_protocol::team::{Access, Consistency, Peer, Placement, Region, Settings, View};
use plurix_wire::diff::{DiffsBuilder, PageDiff};
use plurix_wire::message::PageRange;
use plurix_wire::{CACHE_LINE_BYTES, PAGE_BYTES, PageBytes, PageNumber, Rank};

/// A [`View`] backed by a map of pages.
#[derive(Clone, Default)]
pub(crate) struct MockView {
    pages: BTreeMap<PageNumber, Page>,
    /// Number of calls to `set_access`.
    pub set_access_calls: usize,
}

/// Returns a weakly consistent region that starts at page 0.
pub(crate) fn weak_region(pages: u32, block_pages: u32, placement: Placement) -> Region {
    Region {
        range: PageRange::new(PageNumber(0), pages),
        consistency: Consistency::Weak,
        block_pages,
        placement,
    }
}

/// Creates station `rank` of a team of `size`, with one region.
pub(crate) fn station(
    (rank, size): (u16, u16),
    settings: Settings,
    region: Region,
) -> Peer<MockView> {
    let mut peer = Peer::new(Rank(rank), size, settings, MockView::default());
    assert!(peer.add_region(region));
    peer
}

#[derive(Clone)]
struct Page {
    access: Access,
    bytes: Box<PageBytes>,
    twin: Option<Box<PageBytes>>,
}

/// Prints only the nonzero bytes. The model checker compares states by their `Debug` output, and
/// those bytes suffice for that.
impl fmt::Debug for MockView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let stored = |bytes: &PageBytes| {
            let bytes = bytes.iter().copied().enumerate();
            bytes.filter(|(_, byte)| *byte != 0).collect::<Vec<_>>()
        };
        for (number, page) in &self.pages {
            let (bytes, twin) = (stored(&page.bytes), page.twin.as_deref().map(stored));
            write!(f, "{number} {:?} {bytes:?} {twin:?} ", page.access)?;
        }
        Ok(())
    }
}

impl MockView {
    pub(crate) fn access(&self, page: PageNumber) -> Access {
        self.pages.get(&page).map_or(Access::None, |it| it.access)
    }

    /// Simulates a load. Returns `None` if the page is not readable.
    pub(crate) fn load(&self, page: PageNumber, offset: usize) -> Option<u8> {
        let page = self.pages.get(&page)?;
        (page.access >= Access::Read).then(|| page.bytes[offset])
    }

    /// Simulates a store. Returns `false` if the page is not writable.
    pub(crate) fn store(&mut self, page: PageNumber, offset: usize, value: u8) -> bool {
        let is_writable = self.access(page) == Access::Write;
        if is_writable {
            self.page(page).bytes[offset] = value;
        }
        is_writable
    }

    fn page(&mut self, page: PageNumber) -> &mut Page {
        self.pages.get_mut(&page).expect("the page was filled")
    }
}

impl View for MockView {
    fn set_access(&mut self, range: PageRange, access: Access) {
        self.set_access_calls += 1;
        for number in range.pages() {
            match self.pages.get_mut(&number) {
                Some(page) => page.access = access,
                None => assert_eq!(access, Access::None, "{number} was not filled"),
            }
        }
    }

    fn fill(&mut self, page: PageNumber, bytes: Option<&PageBytes>) {
        assert_eq!(self.access(page), Access::None);
        let filled = Page {
            access: Access::None,
            bytes: Box::new(bytes.copied().unwrap_or([0; PAGE_BYTES])),
            twin: None,
        };
        self.pages.insert(page, filled);
    }

    fn copy_out(&self, page: PageNumber, into: &mut PageBytes) {
        *into = *self.pages[&page].bytes;
    }

    fn create_twin(&mut self, page: PageNumber) {
        let page = self.page(page);
        assert_ne!(page.access, Access::Write, "twin of a writable page");
        page.twin = Some(page.bytes.clone());
    }

    fn take_diff(&mut self, number: PageNumber, into: &mut DiffsBuilder) -> bool {
        let page = self.page(number);
        assert_ne!(page.access, Access::Write, "diff of a writable page");
        let twin = page.twin.take().expect("the page has a twin");
        let (old, _) = twin.as_chunks::<CACHE_LINE_BYTES>();
        let (new, _) = page.bytes.as_chunks();
        let mut changed = false;
        for (line, (old, new)) in old.iter().zip(new).enumerate() {
            let mask = (0..CACHE_LINE_BYTES).fold(0, |mask, offset| {
                mask | u64::from(old[offset] != new[offset]) << offset
            });
            if mask != 0 {
                into.push_cache_line(number, line, mask, new);
                changed = true;
            }
        }
        changed
    }

    fn apply(&mut self, diff: &PageDiff<'_>) {
        let page = self.page(diff.page());
        diff.apply(&mut page.bytes);
        if let Some(twin) = &mut page.twin {
            diff.apply(twin);
        }
    }

    fn store(&mut self, page: PageNumber, offset: usize, bytes: &[u8]) {
        self.page(page).bytes[offset..][..bytes.len()].copy_from_slice(bytes);
    }

    fn drop_twins(&mut self) {
        self.pages.values_mut().for_each(|page| page.twin = None);
    }
}

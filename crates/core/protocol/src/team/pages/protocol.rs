//! The interface that every page protocol implements, and the dispatch to the registered protocols.

use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{Arrive, Pages, Release, ToPeer};
use plurix_wire::{PageNumber, Rank};

use super::{Access, Consistency, Region, Sharing, View};
use crate::Time;
use crate::page_set::PageSet;
use crate::team::{Context, Error, Peer};

/// A protocol's state, borrowed together with the station's context.
pub(super) struct Bound<'a, P, V> {
    pub(super) pages: &'a mut P,
    pub(super) context: &'a mut Context<V>,
}

/// The state of a page protocol on one station, and the queries that need no context.
pub(in crate::team) trait ProtocolState {
    /// Creates the state.
    fn new<V>(context: &Context<V>) -> Self
    where
        Self: Sized;

    /// Returns whether the protocol currently depends on the time.
    fn needs_clock(&self) -> bool {
        false
    }

    /// Returns the next time at which [`PageProtocol::tick`] has work to do.
    fn next_timeout(&self) -> Time {
        Time(u64::MAX)
    }

    /// Returns whether the protocol has work that even a non-urgent message may unblock.
    fn has_deferred_work(&self) -> bool {
        false
    }

    /// Returns the pages in memory that this station is responsible for.
    fn resident_pages(&self) -> PageSet;

    /// Returns the sharing state of a page if this station is its home or owner.
    fn sharing(&self, _page: PageNumber) -> Option<Sharing> {
        None
    }
}

/// The events that a page protocol handles. An access goes to the protocol of its region. All other
/// events go to every protocol, and are ignored by default.
pub(in crate::team) trait PageProtocol {
    /// Returns whether this protocol is responsible for regions of a consistency model.
    fn claims(&self, model: Consistency) -> bool;

    /// Adds a region that overlaps no other. Returns `false` if the protocol cannot support it.
    fn add_region(&mut self, region: Region) -> bool;

    /// Handles a page fault and returns whether the access can proceed. If not, the caller retries
    /// after a message has been handled or a timeout has expired.
    fn access(&mut self, page: PageNumber, access: Access) -> Result<bool, Error>;

    /// Like [`access`](Self::access), for a range of pages within one region.
    fn access_range(&mut self, range: PageRange, access: Access) -> Result<bool, Error>;

    /// Starts to fetch the missing pages of `range`.
    fn prefetch(&mut self, _range: PageRange) {}

    /// Installs pages loaded from the checkpoint that the team resumed from.
    fn on_pages_loaded(&mut self, pages: &Pages) -> Result<(), Error>;

    /// Checks what decoding cannot: that the pages in this protocol's part of `message` belong to
    /// it, that its ranks are in the team, and that its lists have the right length. Everything
    /// else is checked where it is used.
    fn is_valid(&self, _message: &ToPeer) -> bool {
        true
    }

    /// Handles a page message of the current interval, unless it belongs to another protocol.
    fn handle(&mut self, _from: Rank, _message: &ToPeer) -> Result<(), Error> {
        Ok(())
    }

    /// Performs the work that has become due, after the clock has advanced.
    fn tick(&mut self) {}

    /// Starts to make the program's stores visible to the next station that acquires a lock or
    /// observes a flag.
    fn release(&mut self) {}

    /// Returns whether an acquire would now observe all released stores.
    fn is_released(&self) -> bool {
        true
    }

    /// Returns the pages whose remote copies were made stale by releases since the previous call.
    fn take_write_notices(&mut self) -> Vec<PageRange> {
        Vec::new()
    }

    /// Performs the acquire for a lock grant or a flag, which carried the write notices `written`.
    fn acquire(&mut self, _written: &[PageRange]) {}

    /// Like [`release`](Self::release), for the stores in `range` only.
    fn flush_range(&mut self, _range: PageRange) {}

    /// Invalidates the possibly stale copies in `range`.
    fn refresh_range(&mut self, _range: PageRange) {}

    /// Called when all local workers wait at a barrier. Stops prefetching, and returns whether no
    /// requests are in flight.
    fn quiesce(&mut self) -> bool {
        true
    }

    /// Performs the release for a barrier, and adds the protocol's data to the arrival message.
    fn arrive(&mut self, _arrival: &mut Arrive) {}

    /// Returns whether everything that other stations released at the barrier has arrived.
    fn can_pass(&self, _release: &Release) -> bool {
        true
    }

    /// Performs the acquire when the barrier opens.
    fn pass(&mut self, _release: &Release) -> Result<(), Error> {
        Ok(())
    }

    /// Called when the interval after the barrier has started.
    fn begin_interval(&mut self, _release: &Release) -> Result<(), Error> {
        Ok(())
    }

    /// Adds the pages that this station is responsible for to its checkpoint shard, and returns
    /// their number. Only pages in `dirty` are needed, or all if `dirty` is `None`. From now on,
    /// the [checkpoint state](crate::team::checkpoint) is notified before one of them changes.
    fn begin_checkpoint(&mut self, dirty: Option<&PageSet>) -> u64;

    /// Marks the resident pages in `range` that this station is responsible for as modified.
    fn rewrite(&mut self, range: PageRange);

    /// Returns whether this station is responsible for pages that may exist only in the checkpoint
    /// that the team resumed from.
    fn has_unloaded_pages(&self) -> bool;
}

/// Defines `Protocols`, which holds the state of each listed protocol, and the iteration over them.
/// The iteration is unrolled, so that the compiler can resolve the trait calls statically.
macro_rules! register_protocols {
    ($($name:ident: $state:ty,)*) => {
        /// The state of the page protocols that a station uses.
        #[derive(Debug, Clone)]
        pub(super) struct Protocols {
            $($name: $state,)*
        }

        impl Protocols {
            pub(super) fn new<V>(context: &Context<V>) -> Self {
                Self { $($name: ProtocolState::new(context),)* }
            }

            #[inline]
            pub(super) fn states(&self) -> impl Iterator<Item = &dyn ProtocolState> {
                [$(&self.$name as &dyn ProtocolState,)*].into_iter()
            }
        }

        impl<V: View> Peer<V> {
            /// Calls `visit` for each protocol in order of registration, until it returns a value.
            #[inline]
            pub(super) fn find_in_protocols<R>(
                &mut self,
                mut visit: impl FnMut(&mut dyn PageProtocol) -> Option<R>,
            ) -> Option<R> {
                let context = &mut self.context;
                $(let pages = &mut self.protocols.$name;
                if let Some(result) = visit(&mut Bound { pages, context }) {
                    return Some(result);
                })*
                None
            }
        }
    };
}
pub(super) use register_protocols;

impl<V: View> Peer<V> {
    /// Passes an event to every protocol.
    pub(in crate::team) fn each_protocol(&mut self, mut act: impl FnMut(&mut dyn PageProtocol)) {
        self.find_in_protocols(|it| {
            act(it);
            None::<()>
        });
    }

    /// Passes an event to every protocol, and stops at the first error.
    pub(in crate::team) fn try_each_protocol(
        &mut self,
        mut act: impl FnMut(&mut dyn PageProtocol) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.find_in_protocols(|it| act(it).err())
            .map_or(Ok(()), Err)
    }

    /// Returns whether `test` holds for every protocol.
    pub(in crate::team) fn all_protocols(
        &mut self,
        test: impl Fn(&dyn PageProtocol) -> bool,
    ) -> bool {
        self.find_in_protocols(|it| (!test(it)).then_some(()))
            .is_none()
    }

    /// Calls `act` for the protocol that is responsible for `model`, if there is one.
    pub(super) fn with_protocol<R>(
        &mut self,
        model: Consistency,
        act: impl Fn(&mut dyn PageProtocol) -> R,
    ) -> Option<R> {
        self.find_in_protocols(|it| it.claims(model).then(|| act(it)))
    }

    /// Calls `act` for the protocol of the region that contains `page`.
    pub(super) fn with_protocol_of<R>(
        &mut self,
        page: PageNumber,
        act: impl Fn(&mut dyn PageProtocol) -> R,
    ) -> Result<R, Error> {
        let model = self.regions.region(page).map(|region| region.consistency);
        let result = model.and_then(|model| self.with_protocol(model, act));
        result.ok_or(Error::NoRegion(page))
    }
}

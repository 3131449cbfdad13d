//! The tuning parameters of the team protocols, with their defaults and valid ranges.

use std::ops::{RangeBounds, RangeInclusive};

use plurix_wire::PAGE_BYTES;
use plurix_wire::message::peer::SERVED_PAGES_MAX;

use crate::Span;

/// The valid range of page counts.
const PAGES: RangeInclusive<u32> = 1..=1 << 20;
/// The valid range of durations. The upper bound keeps time arithmetic from overflowing.
const SPANS: RangeInclusive<Span> = Span(0)..=Span::from_millis(60_000);

/// A field of [`Settings`] is outside its valid range.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid protocol setting {name} = {value}: expected a value in {range}")]
pub struct InvalidSetting {
    name: &'static str,
    value: String,
    range: String,
}

/// Defines [`Settings`] from entries of the form `name: type = default, valid range;`, so that the
/// defaults, the validation and the documentation cannot disagree.
macro_rules! settings {
    ($(#[$doc:meta])* pub struct Settings {
        $($(#[$field_doc:meta])* $name:ident: $type:ty = $default:expr, $range:expr;)*
    }) => {
        $(#[$doc])*
        #[derive(Debug, Clone)]
        pub struct Settings {$(
            $(#[$field_doc])*
            #[doc = concat!("\n\nDefault: `", stringify!($default), "`.")]
            pub $name: $type,
        )*}

        impl Default for Settings {
            fn default() -> Self {
                Self { $($name: $default,)* }
            }
        }

        impl Settings {
            /// Checks that every field is within its valid range.
            pub fn validate(&self) -> Result<(), InvalidSetting> {
                $(if !RangeBounds::<$type>::contains(&$range, &self.$name) {
                    let (value, range) = (format!("{:?}", self.$name), format!("{:?}", $range));
                    return Err(InvalidSetting { name: stringify!($name), value, range });
                })*
                Ok(())
            }
        }
    };
}

settings! {
    /// Tuning parameters of a station's team protocols. They affect speed, but not the guarantees
    /// of a consistency model, and the stations of a team need not use the same values.
    ///
    /// | heuristic | switched off by |
    /// |---|---|
    /// | all prefetching | `read_ahead = 1` |
    /// | sequential prefetcher | `max_stream_pages = 1` |
    /// | prefetching of repeated runs | `max_repeated_pages = 0` |
    /// | stride prefetcher | `max_stride_pages = 0` |
    /// | prefetching of clusters | `cluster_pages = 1` |
    /// | write-ahead | `max_write_ahead = 1` |
    /// | update push | `max_pushes = 0` |
    /// | home migration | `migrate_homes = false` |
    /// | migratory sharing detection | `migratory_probe_interval = 1` |
    /// | hold window | `max_hold_window = Span(0)` |
    /// | deferred stores in a message log | `min_deferred_store_bytes = usize::MAX` |
    ///
    /// [`without_heuristics`](Self::without_heuristics) switches off all of these. Page retention
    /// is not among them, because it prevents livelock.
    ///
    /// The default durations suit stations on one host. On a network with longer round trips,
    /// increase `typical_wait`, `busy_lock_interval`, `contention_interval` and `max_holding_wait`.
    pub struct Settings {
        // Prefetching

        /// Maximum number of pages that any prefetcher requests for one miss.
        read_ahead: u32 = 256, PAGES;
        /// Maximum window of the sequential prefetcher in pages. `read_ahead` for loads and
        /// `max_write_ahead` for stores also limit the window.
        max_stream_pages: u32 = 1 << 20, PAGES;
        /// Maximum number of pages that are requested when a run of consecutive misses recurs.
        max_repeated_pages: u32 = 64, 0..=*PAGES.end();
        /// Maximum number of pages that are predicted from a constant stride.
        max_stride_pages: u32 = 32, 0..=*PAGES.end();
        /// Number of pages in a cluster, an aligned group of sequential pages.
        cluster_pages: u32 = 16, PAGES;
        /// Number of misses in a cluster after which the next miss prefetches the rest of it.
        cluster_miss_threshold: u8 = 2, ..;
        /// Maximum number of pages that a write fault in a sequential stream makes writable. They
        /// are taken from other stations, and enter the next checkpoint, even if never written.
        max_write_ahead: u32 = 64, PAGES;
        /// Length in pages that a sequential write stream must reach before a write fault also
        /// makes following pages writable that have remote copies.
        min_write_stream_pages: u32 = 4, PAGES;
        /// Number of requested pages in flight at which prefetching pauses.
        max_in_flight: u32 = 512, PAGES;
        /// Maximum number of ranges of weak pages that are queued while prefetching pauses.
        max_queued_prefetches: usize = 4096, ..;

        // Batching

        /// Maximum number of pages per reply. Splitting a long range lets the receiver install the
        /// first pages while the next are being copied, and keeps each batch in the CPU cache.
        pages_per_reply: u32 = 64, 1..=SERVED_PAGES_MAX;
        /// Approximate size of one diff message, so that the home applies a batch while the next
        /// is being built.
        diff_batch_bytes: usize = 128 << 10, ..=8 << 20;
        /// Maximum gap in pages that one protection change bridges. Reapplying the protection of
        /// this many pages is cheaper than a separate system call.
        max_protection_gap: u32 = 64, ..;

        // Update push and migration

        /// Maximum number of update pushes of a page that follow one fetch.
        max_pushes: u8 = 64, ..;
        /// Factor by which the number of pushes grows each time that they prove useful.
        push_growth_factor: u8 = 4, 1..;
        /// A weak page that is fetched within this many barriers of its invalidation is assumed to
        /// be needed in every iteration.
        weak_reuse_distance: u8 = 3, ..;
        /// A sequential page that is requested within this many barriers of its invalidation is
        /// assumed to be needed in every iteration.
        sequential_reuse_distance: u8 = 4, ..;
        /// Whether this station asks to become the home of weak pages that only it writes.
        migrate_homes: bool = true, ..;
        /// Confidence from which a read fault on a sequential page requests ownership. Confidence
        /// rises by one if a read is followed by a write, and falls by two otherwise.
        migratory_threshold: u8 = 3, 1..=100;
        /// One in this many read faults requests only a copy, to check that sharing is still
        /// migratory.
        migratory_probe_interval: u8 = 8, 1..;

        // Hold window

        /// Maximum time for which a lock-intensive station defers remote requests for locks and
        /// sequential pages.
        max_hold_window: Span = Span::from_millis(128), SPANS;
        /// Ratio of the maximum duration of a hold window to the minimum.
        hold_window_ratio: u64 = 32, 1..;
        /// Number of times that the lock rate is sampled during a hold window of minimum duration.
        lock_rate_samples: u64 = 20, 1..;
        /// A station is lock-intensive if it acquires a lock at least once per this interval.
        /// Waiting for each lock would take longer than that.
        busy_lock_interval: Span = Span::from_micros(12), SPANS;
        /// A lock, or a page lost to another station in this phase, counts as contended if a worker
        /// waits for it after computing for less than this since its previous wait.
        contention_interval: Span = Span::from_micros(200), SPANS;
        /// Number of distinct contended locks and pages that starts a hold window. Stations that
        /// pass one word back and forth should stay below it, because a window only delays them.
        contention_threshold: usize = 8, 1..;
        /// Estimated duration of one wait for a remote lock or page.
        typical_wait: Span = Span::from_micros(25), SPANS;
        /// A hold window adapts to last between this multiple of its total wait time and the square
        /// of this multiple.
        work_to_wait_ratio: u64 = 5, 1..=100;
        /// A worker that waits longer than this during a hold window is assumed to wait for a
        /// station that needs something held here, so requests are served again.
        max_holding_wait: Span = Span::from_micros(200), SPANS;

        // Retention of sequential pages

        /// Maximum time for which a page is retained for a waiting worker that has not been
        /// scheduled yet.
        wake_up_timeout: Span = Span::from_millis(10), SPANS;
        /// Time for which a repeatedly lost page is retained after another awaited page arrives,
        /// because the worker may need both.
        page_hold_time: Span = Span::from_micros(200), SPANS;
        /// After a worker wakes up, its page is retained for `page_hold_time` divided by this
        /// value, so that the access can complete.
        use_time_divisor: u64 = 20, 1..;
        /// Number of consecutive times that a page must be taken away while a worker waits, before
        /// this station defers requests for it from higher ranks.
        max_losses: u8 = 4, 1..;
        /// Number of consecutive times that a page must be taken away while a worker waits, before
        /// this station also defers requests for it from lower ranks. This prevents starvation.
        max_losses_to_lower_rank: u8 = 64, 1..;
        /// Initial time limit for retaining a repeatedly lost page. The limit doubles whenever it
        /// proves too short.
        min_retention: Span = Span::from_millis(20), SPANS;
        /// Maximum time limit for retaining a repeatedly lost page.
        max_retention: Span = Span::from_millis(1000), SPANS;
        /// Additional retention time per rank, so that two stations do not time out simultaneously.
        retention_per_rank: Span = Span::from_millis(10), SPANS;

        // Message logging

        /// Minimum size of a store within one page that the message log copies only if the page
        /// leaves the station before the store is overwritten.
        min_deferred_store_bytes: usize = PAGE_BYTES, ..;
    }
}

impl Settings {
    /// Returns settings with all optional heuristics switched off, as a baseline for comparing
    /// consistency models or for measuring one heuristic.
    #[must_use]
    pub fn without_heuristics() -> Self {
        Self {
            max_stream_pages: 1,
            max_repeated_pages: 0,
            max_stride_pages: 0,
            cluster_pages: 1,
            max_write_ahead: 1,
            max_pushes: 0,
            migrate_homes: false,
            migratory_probe_interval: 1,
            max_hold_window: Span(0),
            min_deferred_store_bytes: usize::MAX,
            ..Self::default()
        }
    }
}

//! Introspection queries about the heap. They need no session and have no effect that is visible to
//! stations.

use std::collections::BTreeSet;

use plurix_wire::Incarnation;
use plurix_wire::message::introspection::{
    PageRangeInfo, QUERY_PAGES_MAX, QUERY_RANGES_MAX, Query, QueryResponse,
};
use plurix_wire::message::{PageRange, ToStation};

use super::Leader;
use crate::{ConnectionId, Time};

impl Leader {
    pub(super) fn handle_query(&mut self, now: Time, connection: ConnectionId, query: &Query) {
        let result = match query {
            Query::Conflicts { limit, reset } => {
                QueryResponse::Conflicts(self.conflicts(now, *limit, *reset))
            }
            Query::Pages(ranges) => {
                let pages = ranges
                    .iter()
                    .map(|range| u64::from(range.count))
                    .sum::<u64>();
                if ranges.len() > QUERY_RANGES_MAX || pages > QUERY_PAGES_MAX {
                    QueryResponse::TooLarge
                } else {
                    QueryResponse::Pages(
                        ranges
                            .iter()
                            .map(|range| self.range_stats(*range))
                            .collect(),
                    )
                }
            }
        };
        self.send(connection, ToStation::QueryResponse(Box::new(result)));
    }

    fn range_stats(&self, range: PageRange) -> PageRangeInfo {
        let mut result = PageRangeInfo::default();
        let mut holders = BTreeSet::new();
        for page in range.pages() {
            // Commits that are not logged yet must not be revealed.
            let version = self.pages.version(page).min(self.logged);
            result.version = result.version.max(version.0);
            let page_holders = self.pages.holders(page);
            result.held_pages += u64::from(!page_holders.is_empty());
            holders.extend(page_holders);
        }
        let incarnations = holders
            .into_iter()
            .filter(|slot| self.members.is_occupied(*slot));
        let incarnations = incarnations.map(|slot| self.members.get(slot).member.incarnation);
        result.holders = incarnations
            .collect::<BTreeSet<Incarnation>>()
            .into_iter()
            .collect();
        result
    }

    /// Returns a member's connection, if it has one, so that the driver can look up details of the
    /// connection.
    #[must_use]
    pub fn connection_of(&self, incarnation: Incarnation) -> Option<ConnectionId> {
        let slot = self.members.find_by_incarnation(incarnation)?;
        self.members.get(slot).connection()
    }

    /// The team warning that `incarnation` reported most recently.
    #[must_use]
    pub fn team_warning(&self, incarnation: Incarnation) -> Option<&str> {
        let slot = self.members.find_by_incarnation(incarnation)?;
        let stats = self.members.get(slot).stats.as_ref()?;
        stats.team.warning.as_deref()
    }
}

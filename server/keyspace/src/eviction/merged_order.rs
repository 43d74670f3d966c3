//! Merges the orders of eviction of several regions and databases.

use crate::storage::items::Items;
use crate::storage::order::{Rank, Ranked, Walk};
use crate::store::{Region, victim};
use crate::{EvictionGroup, Victim};
use larder_base::ids::DatabaseNo;
use std::collections::BTreeSet;

/// A walk through one database's items in order, with the next item already looked up.
struct Line {
    /// The position of its region.
    place: usize,
    database: DatabaseNo,
    walk: Walk,
    head: Option<Ranked>,
}

impl Line {
    fn begin(region: &mut Region, place: usize, database: DatabaseNo) -> Self {
        let mut walk = Walk::default();
        let head = region.read_orders(database, |items| items.next(&mut walk)).flatten();
        Self { place, database, walk, head }
    }
}

/// The next database of a region that is not selected and may have victims, with a bound of their ranks.
fn next_database(
    region: &Region,
    group: EvictionGroup,
    after: Option<(Rank, DatabaseNo)>,
) -> Option<(Rank, DatabaseNo)> {
    region.others.by_victims(after).find(|(_, database)| region.policies.has(group, *database))
}

/// Offers the items of several regions, from all databases of an eviction group, in eviction order until `take` returns
/// false. A database that is not selected is read only once its turn may have come.
pub(crate) fn victims_in_order<'a>(
    regions: impl Iterator<Item = &'a mut Region>,
    group: EvictionGroup,
    take: &mut dyn FnMut(Victim<'_>) -> bool,
) {
    let mut regions = Vec::from_iter(regions);
    let (mut lines, mut unread) = (Vec::with_capacity(regions.len()), BTreeSet::new());
    for (place, region) in regions.iter_mut().enumerate() {
        let database = if let EvictionGroup::One(database) = group { database } else { region.database };
        if region.policies.has(group, database) {
            lines.push(Line::begin(region, place, database));
        }
        if !region.others.is_empty() && !matches!(group, EvictionGroup::One(_)) {
            region.others.rank_victims();
            unread.extend(next_database(region, group, None).map(|next| (next, place)));
        }
    }
    loop {
        let first = lines.iter_mut().filter_map(|line| Some((line.head?, line))).min_by_key(|(head, _)| *head);
        if let Some(&(next @ (bound, database), place)) = unread.first()
            && first.as_ref().is_none_or(|((rank, _), _)| bound <= *rank)
        {
            unread.pop_first();
            unread.extend(next_database(regions[place], group, Some(next)).map(|next| (next, place)));
            lines.push(Line::begin(regions[place], place, database));
            continue;
        }
        let Some(((_, at), line)) = first else { break };
        let offer =
            |items: &mut Items| take(victim(line.database, &items.heap, at)).then(|| items.next(&mut line.walk));
        let Some(next) = regions[line.place].read_orders(line.database, offer).flatten() else { break };
        line.head = next;
    }
    for Line { place, database, walk, .. } in lines {
        regions[place].read_orders(database, |items| items.recency.end(walk));
    }
}

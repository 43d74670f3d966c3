//! Finds the members in an area, and replies with them or stores them.

use super::area::Area;
use super::arguments::{write_distance, write_place};
use super::hash::{Coordinates, place_of};
use super::query::{Order, Query};
use crate::partial_sort::partial_sort;
use larder_engine::Context;
use larder_keyspace::collections::sorted_set::SortedSetRef;
use larder_protocol::ReplyBuffer;

/// A member that was found.
pub(super) struct GeoMatch {
    member: Vec<u8>,
    place: Coordinates,
    score: f64,
    /// In metres.
    distance: f64,
}

/// With a limit, members are visited in strides of this length, and the search ends after the one that reaches the
/// limit.
const STRIDE: usize = 256;

/// The members in an area: the first `most` that are found, or all if `most` is 0.
fn members(set: SortedSetRef<'_>, area: &Area, most: usize) -> Vec<GeoMatch> {
    let mut found: Vec<GeoMatch> = Vec::new();
    let enough = |found: &Vec<GeoMatch>| most > 0 && found.len() >= most;
    for (low, high) in area.cells().iter().map(|cell| cell.scores()) {
        let mut from = set.count_before(&|score, _| score < low);
        let end = set.count_before(&|score, _| score < high);
        let stride = if most == 0 { end - from.min(end) } else { STRIDE };
        while from < end && !enough(&found) {
            set.visit(from, stride.min(end - from), false, &mut |member, score| {
                let place = place_of(score);
                if !enough(&found)
                    && let Some(distance) = area.distance(place)
                {
                    found.push(GeoMatch { member: member.to_vec(), place, score, distance });
                }
            });
            from += stride;
        }
    }
    found
}

/// The members that a query finds, in its order, and no more than its count.
pub(super) fn find(set: SortedSetRef<'_>, query: &Query<'_>) -> Vec<GeoMatch> {
    let Some(area) = query.area() else { return Vec::new() };
    let mut found = members(set, &area, if query.any { query.count } else { 0 });
    let wanted = if query.count == 0 { found.len() } else { query.count.min(found.len()) };
    // COUNT without an order means the nearest ones, unless ANY is given.
    let order = match query.order {
        Order::None if query.count > 0 && !query.any => Order::Nearest,
        order => order,
    };
    let compare = |one: &GeoMatch, other: &GeoMatch| match order {
        Order::Farthest => other.distance.total_cmp(&one.distance),
        _ => one.distance.total_cmp(&other.distance),
    };
    if order != Order::None && wanted == found.len() {
        found.sort_by(compare);
    } else if order != Order::None {
        partial_sort(&mut found, 0..wanted, &compare);
    }
    found.truncate(wanted);
    found
}

pub(super) fn show(found: &[GeoMatch], query: &Query<'_>, reply: &mut ReplyBuffer) {
    let options = [query.with_distance, query.with_hash, query.with_place];
    let options = options.into_iter().filter(|option| *option).count();
    reply.array_header(found.len());
    for found in found {
        if options > 0 {
            reply.array_header(1 + options);
        }
        reply.bulk(&found.member);
        if query.with_distance {
            write_distance(found.distance / query.metres, reply);
        }
        if query.with_hash {
            reply.integer(found.score as i64);
        }
        if query.with_place {
            write_place(found.place, reply);
        }
    }
}

/// Stores the members found in place of whatever `destination` holds. If there are none, the key is deleted.
pub(super) fn store(
    context: &mut Context<'_>,
    destination: &[u8],
    found: &[GeoMatch],
    query: &Query<'_>,
    reply: &mut ReplyBuffer,
) {
    let built = context.build_sorted_set(|set| {
        set.begin_result();
        for found in found {
            set.set(&found.member, if query.store_distance { found.distance / query.metres } else { found.score });
        }
        set.end_result();
    });
    context.store_built(destination, built);
    reply.integer(found.len() as i64);
}

//! Finds out from a partition's profile whether a split would divide its load, and where.

use larder_base::layout::{Pattern, find_rule};
use larder_engine::node::load::Cause;
use larder_metadata::Rule;
use larder_protocol::Slot;
use larder_replication::partition::profile::Work;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Nothing is concluded from fewer samples.
const SAMPLES_MIN: usize = 32;

/// What no split divides.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Unit<'a> {
    Slot(Slot),
    Group(&'a str),
    Keyless,
}

pub(crate) fn diagnose(samples: &[Work], rules: &[(Pattern, Rule)]) -> Option<Cause> {
    if samples.len() < SAMPLES_MIN {
        return None;
    }
    let mut units: BTreeMap<Unit<'_>, Vec<&Work>> = BTreeMap::new();
    for work in samples {
        let unit = match work {
            Work::Key { tag, slot, .. } => {
                find_rule(rules, tag).map_or(Unit::Slot(*slot), |(_, rule)| Unit::Group(&rule.group))
            }
            Work::Command(_) | Work::Internal => Unit::Keyless,
        };
        units.entry(unit).or_default().push(work);
    }
    let (mut slots, mut groups) = (Vec::new(), Vec::new());
    for (unit, works) in &units {
        match unit {
            Unit::Slot(slot) => slots.push((*slot, works.len())),
            Unit::Group(group) => groups.push((*group, works.len())),
            Unit::Keyless => {}
        }
    }
    // A split has to take a quarter of the load away.
    let is_worthwhile = |relief: usize| 4 * relief >= samples.len();
    let [in_slots, in_groups] = [slots.iter().map(|it| it.1).sum(), groups.iter().map(|it| it.1).sum::<usize>()];
    let (unit, works) = units.iter().max_by_key(|(_, works)| works.len())?;
    let heaviest = slots.iter().map(|it| it.1).chain(groups.iter().map(|it| it.1)).max().unwrap_or(0);
    if !is_worthwhile(in_slots + in_groups - heaviest) || *unit == Unit::Keyless && 2 * works.len() > samples.len() {
        return culprit(*unit, works);
    }
    // Only the first partition has both slots and groups.
    Some(if 8 * in_slots < in_groups { Cause::Groups(lighter_half(groups)) } else { Cause::Slots(median(&slots)?) })
}

fn culprit(unit: Unit<'_>, works: &[&Work]) -> Option<Cause> {
    let counted = works.iter().map(|work| (works.iter().filter(|other| *other == work).count(), work));
    let (count, work) = counted.max_by_key(|(count, _)| *count)?;
    Some(match (unit, work) {
        (Unit::Group(group), _) => Cause::Group(group.to_owned()),
        (_, Work::Key { name, .. }) if 4 * count >= 3 * works.len() => Cause::Key(name.clone()),
        (_, Work::Key { name, .. }) => Cause::Slot(name.clone()),
        (_, Work::Command(name)) => Cause::Command(name.to_ascii_uppercase()),
        (_, Work::Internal) => Cause::Internal,
    })
}

/// The boundary that divides the samples of some slots, which are in order, most evenly.
fn median(slots: &[(Slot, usize)]) -> Option<Slot> {
    let (all, mut below): (usize, _) = (slots.iter().map(|(_, count)| count).sum(), 0);
    let boundaries = slots.windows(2).map(|pair| {
        below += pair[0].1;
        (all.abs_diff(2 * below), (pair[0].0 + 1).midpoint(pair[1].0))
    });
    Some(boundaries.min().map_or(slots.first()?.0, |(_, slot)| slot))
}

/// The groups that should leave. The busiest one stays.
fn lighter_half(mut groups: Vec<(&str, usize)>) -> Vec<String> {
    groups.sort_by_key(|(_, count)| Reverse(*count));
    let (mut staying, mut leaving) = (0, 0);
    groups.retain(|(_, count)| {
        let leaves = leaving < staying;
        *(if leaves { &mut leaving } else { &mut staying }) += count;
        leaves
    });
    groups.into_iter().map(|(group, _)| group.to_owned()).collect()
}

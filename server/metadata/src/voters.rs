//! Chooses the members of the metadata group that vote.

use larder_base::ids::NodeNo;
use larder_base::limits::METADATA_VOTERS_MAX;
use std::collections::{BTreeMap, BTreeSet};

/// A node that may vote.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Candidate {
    pub(super) no: NodeNo,
    pub(super) zone: Option<String>,
    /// Whether it votes now.
    pub(super) votes: bool,
}

/// Chooses up to five of the candidates, spread over zones: an odd number, or two. Present voters are preferred.
pub(super) fn choose(candidates: &[Candidate]) -> BTreeSet<NodeNo> {
    let wanted = match candidates.len().min(METADATA_VOTERS_MAX) {
        // An even number of voters is no safer than one less. Two are the exception: a single voter might be the only
        // one that has the newest state.
        even @ 4.. if even.is_multiple_of(2) => even - 1,
        wanted => wanted,
    };
    let mut chosen = BTreeSet::new();
    let mut in_zone: BTreeMap<&str, usize> = BTreeMap::new();
    while chosen.len() < wanted {
        let rank = |candidate: &&Candidate| {
            let crowded = candidate.zone.as_deref().and_then(|zone| in_zone.get(zone)).copied().unwrap_or(0);
            (crowded, !candidate.votes, candidate.no)
        };
        let Some(next) = candidates.iter().filter(|candidate| !chosen.contains(&candidate.no)).min_by_key(rank) else {
            break;
        };
        chosen.insert(next.no);
        if let Some(zone) = &next.zone {
            *in_zone.entry(zone).or_default() += 1;
        }
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;

    fn candidates(list: &[(u32, &str, bool)]) -> Vec<Candidate> {
        let zone = |zone: &str| (!zone.is_empty()).then(|| zone.to_owned());
        list.iter().map(|&(no, z, votes)| Candidate { no: NodeNo(no), zone: zone(z), votes }).collect()
    }

    fn chosen(list: &[(u32, &str, bool)]) -> Vec<u32> {
        choose(&candidates(list)).into_iter().map(|no| no.0).collect()
    }

    #[test]
    fn the_voter_count_is_odd_or_two_and_at_most_five() {
        let of = |count: u32| choose(&candidates(&(1..=count).map(|no| (no, "", false)).collect::<Vec<_>>())).len();
        assert_eq!((1..=7).map(of).collect::<Vec<_>>(), [1, 2, 3, 3, 5, 5, 5]);
    }

    #[test]
    fn current_voters_are_preferred() {
        assert_eq!(chosen(&[(1, "", false), (2, "", true), (3, "", true), (4, "", true)]), [2, 3, 4]);
    }

    #[test]
    fn zones_come_first() {
        assert_eq!(chosen(&[(1, "a", true), (2, "a", true), (3, "a", true), (4, "b", false)]), [1, 2, 4]);
        assert_eq!(chosen(&[(1, "a", false), (2, "a", true), (3, "b", true), (4, "c", false)]), [2, 3, 4]);
    }
}

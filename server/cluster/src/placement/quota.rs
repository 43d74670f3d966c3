//! How many replicas each zone and node may hold: fair shares by weight, as exact fractions.

use super::Nodes;

/// The most replicas of one partition that each zone may hold. This is the lowest common limit that leaves room for all
/// `replica_count`, but at most one replica for each node of the zone. It is 1 if there are at least as many zones as
/// replicas.
pub(crate) fn zone_replicas_max(zone_sizes: &[usize], replica_count: usize) -> Vec<usize> {
    let with = |limit: usize| zone_sizes.iter().map(move |&size| size.min(limit));
    let limit = (1..=replica_count).find(|&limit| with(limit).sum::<usize>() >= replica_count).unwrap_or(replica_count);
    with(limit).collect()
}

/// A fair share in replicas, as a fraction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Quota {
    /// In units of `1 / unit` replicas.
    parts: u128,
    unit: u128,
}

impl Quota {
    /// Rounded down.
    pub(crate) fn whole(self) -> u32 {
        (self.parts / self.unit) as u32
    }

    /// Whether rounding up gives one more than rounding down.
    pub(crate) fn has_fraction(self) -> bool {
        !self.parts.is_multiple_of(self.unit)
    }
}

/// The fair shares of all zones and, within them, of all nodes.
pub(crate) struct Quotas {
    pub(crate) zones: Vec<Quota>,
    pub(crate) nodes: Vec<Quota>,
}

impl Quotas {
    /// Zones get their shares first, since a zone's limit applies to all its nodes together. Each zone's share is then
    /// divided among its nodes.
    pub(crate) fn new(nodes: &Nodes, partitions: usize, replica_count: usize, zone_replicas_max: &[usize]) -> Self {
        let weights = scaled_weights(nodes);
        let zone_claims: Vec<Claim> = (0..nodes.zone_sizes.len())
            .map(|zone| Claim {
                weight: nodes.members(zone).map(|node| weights[node]).sum(),
                most: (partitions * zone_replicas_max[zone]) as u128,
            })
            .collect();
        let zones = divide(Quota { parts: (partitions * replica_count) as u128, unit: 1 }, &zone_claims);
        let mut quotas = vec![Quota { parts: 0, unit: 1 }; nodes.list.len()];
        for (zone, &fair_quota) in zones.iter().enumerate() {
            let claims: Vec<Claim> =
                nodes.members(zone).map(|node| Claim { weight: weights[node], most: partitions as u128 }).collect();
            for (node, fair_quota) in nodes.members(zone).zip(divide(fair_quota, &claims)) {
                quotas[node] = fair_quota;
            }
        }
        Self { zones, nodes: quotas }
    }
}

/// Weights scaled below 2^20, so that products of two of them and a number of replicas stay exact.
fn scaled_weights(nodes: &Nodes) -> Vec<u128> {
    let heaviest = (0..nodes.list.len()).map(|node| nodes.weight(node)).max().unwrap_or(1);
    let shift = (u64::BITS - heaviest.leading_zeros()).saturating_sub(20);
    (0..nodes.list.len()).map(|node| u128::from(nodes.weight(node) >> shift).max(1)).collect()
}

/// A participant in a division, with its weight and its upper bound.
struct Claim {
    weight: u128,
    most: u128,
}

/// Divides `total` by weight, with at most `most` for each claim. What a limit cuts off goes to the others.
fn divide(total: Quota, claims: &[Claim]) -> Vec<Quota> {
    let mut quotas = vec![Quota { parts: 0, unit: 1 }; claims.len()];
    let mut open: Vec<usize> = (0..claims.len()).collect();
    let mut parts_left = total.parts;
    // Each round may push others over their limits, since they get what was cut off.
    loop {
        let weight_sum: u128 = open.iter().map(|&i| claims[i].weight).sum();
        let (full, rest): (Vec<usize>, Vec<usize>) =
            open.iter().partition(|&&i| parts_left * claims[i].weight >= claims[i].most * total.unit * weight_sum);
        for &i in &full {
            quotas[i] = Quota { parts: claims[i].most, unit: 1 };
            parts_left = parts_left.saturating_sub(claims[i].most * total.unit);
        }
        if full.is_empty() {
            for &i in &open {
                quotas[i] = Quota { parts: parts_left * claims[i].weight, unit: total.unit * weight_sum };
            }
            return quotas;
        }
        open = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn divided(total: u128, weights_most: &[(u128, u128)]) -> Vec<(u32, bool)> {
        let claims: Vec<Claim> = weights_most.iter().map(|&(weight, most)| Claim { weight, most }).collect();
        divide(Quota { parts: total, unit: 1 }, &claims).iter().map(|s| (s.whole(), s.has_fraction())).collect()
    }

    #[test]
    fn quotas_follow_weights_and_limits() {
        assert_eq!(divided(12, &[(1, 99), (2, 99), (3, 99)]), [(2, false), (4, false), (6, false)]);
        assert_eq!(divided(12, &[(1, 99), (1, 99), (8, 6)]), [(3, false), (3, false), (6, false)]);
        assert_eq!(divided(12, &[(1, 4), (1, 4), (1, 4)]), [(4, false); 3]);
        assert_eq!(divided(10, &[(1, 9), (1, 9), (1, 9)]), [(3, true); 3]);
    }

    #[test]
    fn zones_hold_no_more_than_they_must() {
        assert_eq!(zone_replicas_max(&[2, 2, 2], 3), [1, 1, 1]);
        assert_eq!(zone_replicas_max(&[4, 1], 3), [2, 1]);
        assert_eq!(zone_replicas_max(&[4, 1], 4), [3, 1]);
        assert_eq!(zone_replicas_max(&[3], 3), [3]);
    }
}

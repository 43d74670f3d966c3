//! Brings a scan up to date, and turns its bounds into exact results.

use roaring::RoaringBitmap;

use super::scan::{Cutoff, Shortlist, ef_runtime};
use super::{Column, Goal, Probe, Scan};
use crate::DocumentNo;

/// How many originals are prefetched together.
const PREFETCHED_ORIGINALS: usize = 12;

/// The vectors as they are stored in their documents.
pub trait Originals {
    /// Whether the search may scan vectors at this cost. If not, it finds nothing.
    fn affords_scan(&self, _cost: u64) -> bool {
        true
    }

    /// Announces documents whose distances are likely to be asked for next.
    fn prefetch(&self, _documents: &mut dyn Iterator<Item = DocumentNo>) {}

    /// The exact distance of a document, or `None` to leave it out.
    fn distance(&mut self, document: DocumentNo) -> Option<f64>;
}

impl Column {
    /// Returns the candidates within the probe's radius, or the k nearest plus ties, sorted by distance. None is
    /// farther than `distance_max`.
    ///
    /// An `earlier` scan is only an optimization, and may be outdated. It saves nothing if several of its nearest
    /// documents have been removed.
    pub fn search(
        &self,
        probe: &Probe,
        candidates: &RoaringBitmap,
        distance_max: f64,
        earlier: Option<&Scan>,
        originals: &mut dyn Originals,
    ) -> Vec<(DocumentNo, f64)> {
        let (mut count, distance_max) = (probe.count(), distance_max.min(probe.radius()));
        if count == 0 {
            return Vec::new();
        }
        let earlier = earlier.filter(|scan| scan.is_for(probe) && scan.rows.is_same_column(&self.rows));
        let unseen = earlier.map(|scan| self.unseen(scan, candidates));
        if !originals.affords_scan(probe.cost(unseen.as_ref().unwrap_or(candidates).len())) {
            return Vec::new();
        }
        let mut shortlist = match earlier.zip(unseen) {
            Some((scan, unseen)) => self.update(scan, probe, candidates, &unseen, distance_max),
            None if ef_runtime(&self.rows, probe, candidates).is_some() => {
                self.shortlist(probe, candidates, Cutoff::initial(probe, distance_max))
            }
            None => self.shortlist(probe, candidates, Cutoff::new(count, distance_max)),
        };
        loop {
            if let Some(results) = refine(shortlist, Cutoff::new(probe.count(), distance_max), originals) {
                return results;
            }
            // The third attempt lists every candidate within `distance_max`, so it is the last.
            count = if count == probe.count() { count.saturating_mul(8) } else { usize::MAX };
            shortlist = self.shortlist(probe, candidates, Cutoff::new(count, distance_max));
        }
    }

    fn shortlist(&self, probe: &Probe, candidates: &RoaringBitmap, cutoff: Cutoff) -> Shortlist {
        let mut shortlist = Shortlist::new(cutoff);
        while !shortlist.advance(&self.rows, probe, candidates) {}
        shortlist
    }

    /// The candidates that a scan has not covered, or that were written after its snapshot.
    fn unseen(&self, scan: &Scan, candidates: &RoaringBitmap) -> RoaringBitmap {
        let mut unseen = self.rows.written_since(&scan.rows);
        if let (Some(next), Some(last)) = (scan.shortlist.next, candidates.max()) {
            unseen.insert_range(next..=last);
        }
        (unseen & candidates) | (candidates - &scan.candidates)
    }

    fn update(
        &self,
        scan: &Scan,
        probe: &Probe,
        candidates: &RoaringBitmap,
        unseen: &RoaringBitmap,
        distance_max: f64,
    ) -> Shortlist {
        let mut entries = &scan.shortlist.entries[..];
        // A range query is evaluated in chunks. Its scan's entries are in document order, so search for this chunk's.
        if let (Goal::Within(_), Some(first), Some(last)) = (probe.goal(), candidates.min(), candidates.max()) {
            entries = &entries[entries.partition_point(|it| it.0 < first)..entries.partition_point(|it| it.0 <= last)];
        }
        let cutoff = distance_max.min(scan.shortlist.cutoff.distance);
        let mut shortlist = self.shortlist(probe, unseen, Cutoff::new(probe.count(), cutoff));
        shortlist.entries.extend(entries.iter().filter(|&&(no, lower)| {
            lower <= cutoff && candidates.contains(no) && !unseen.contains(no) && self.rows.contains(no)
        }));
        shortlist
    }
}

/// Returns `None` if the results may reach beyond the shortlist, because documents that set its cutoff are gone.
fn refine(
    mut shortlist: Shortlist,
    mut cutoff: Cutoff,
    originals: &mut dyn Originals,
) -> Option<Vec<(DocumentNo, f64)>> {
    shortlist.entries.retain(|&(_, lower)| lower <= shortlist.cutoff.distance.min(cutoff.distance));
    sort(&mut shortlist.entries);
    let mut results = Vec::with_capacity(shortlist.entries.len());
    for (position, &(document, lower)) in shortlist.entries.iter().enumerate() {
        if lower > cutoff.distance {
            break;
        }
        if position % PREFETCHED_ORIGINALS == 0 {
            originals
                .prefetch(&mut shortlist.entries[position..].iter().take(PREFETCHED_ORIGINALS).map(|entry| entry.0));
        }
        if let Some(distance) = originals.distance(document) {
            cutoff.offer(distance);
            results.push((document, distance));
        }
    }
    results.retain(|&(_, distance)| distance <= cutoff.distance);
    sort(&mut results);
    (cutoff.distance <= shortlist.cutoff.distance).then_some(results)
}

fn sort(entries: &mut [(DocumentNo, f64)]) {
    entries.sort_unstable_by(|left, right| left.1.total_cmp(&right.1).then(left.0.cmp(&right.0)));
}

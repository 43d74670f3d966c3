use std::sync::Arc;

use fearless_simd::Level;
use proptest::prelude::*;
use proptest::sample::select;
use roaring::RoaringBitmap;

use super::ElementType::{BFloat16, Float16, Float32, Float64, Int8, UInt8};
use super::*;
use crate::DocumentNo;

const METRICS: [Metric; 3] = [Metric::Cosine, Metric::L2, Metric::InnerProduct];
const TEN: Goal = Goal::Nearest { count: 10, ef_runtime: 10 };
const ALL: Goal = Goal::Within(f64::INFINITY);

fn spec(element: ElementType, metric: Metric, dimensions: usize) -> VectorSpec {
    VectorSpec { algorithm: Algorithm::Flat, element, metric, dimensions, ef_runtime: 10, tuning: Vec::new() }
}

fn hnsw(metric: Metric, dimensions: usize) -> VectorSpec {
    VectorSpec { algorithm: Algorithm::Hnsw, ..spec(Float32, metric, dimensions) }
}

fn blob(spec: &VectorSpec, numbers: &[f64]) -> Option<Vec<u8>> {
    spec.blob_of(&mut numbers.iter().copied())
}

impl<F: FnMut(DocumentNo) -> Option<f64>> Originals for F {
    fn distance(&mut self, document: DocumentNo) -> Option<f64> {
        self(document)
    }
}

/// A column beside its originals.
struct Model {
    spec: VectorSpec,
    column: Column,
    documents: Vec<Vec<Vec<u8>>>,
    random: u64,
}

impl Model {
    fn new(spec: VectorSpec, random: u64) -> Self {
        Self { column: Column::new(&spec), spec, documents: Vec::new(), random }
    }

    fn below(&mut self, end: usize) -> usize {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.random >> 33) as usize % end
    }

    fn uniform(&mut self) -> f64 {
        self.below(2_000_001) as f64 / 1e6 - 1.0
    }

    fn around(&mut self, mean: f64) -> Vec<u8> {
        let numbers: Vec<f64> = (0..self.spec.dimensions).map(|_| mean + self.uniform()).collect();
        blob(&self.spec, &numbers).unwrap()
    }

    /// Often zero, sparse, tied, nearly tied, or of an extreme magnitude.
    fn awkward(&mut self) -> Vec<u8> {
        let magnitudes: &[f64] = match self.spec.element {
            Float64 => &[1.0, 1.0, 5e-324, 1e-160, 2e-15, 1e14, 1e160, f64::MAX],
            Float32 | BFloat16 => &[1.0, 1.0, 1e-44, 1e-22, 2e-15, 1e-4, 1e14, 3e38],
            Float16 => &[1.0, 1e-7, 65504.0],
            Int8 | UInt8 => &[2.0, 127.0],
        };
        let (magnitude, shape) = (magnitudes[self.below(magnitudes.len())], self.below(8));
        let dimensions = self.spec.dimensions;
        let number = |at| {
            let number = match shape {
                0 => 0.0,
                1 => 1.0,
                2 => 1.0 - self.uniform().abs() * 1e-6,
                3 if at > 0 => 0.0,
                4 => self.uniform().round(),
                _ => self.uniform(),
            };
            match self.spec.element {
                Int8 => (number * magnitude).round(),
                UInt8 => (number * magnitude * 2.0).abs().round(),
                _ => number * magnitude,
            }
        };
        let numbers: Vec<f64> = (0..dimensions).map(number).collect();
        blob(&self.spec, &numbers).unwrap()
    }

    fn set(&mut self, no: usize, blobs: Vec<Vec<u8>>) {
        assert!(self.column.set(no as DocumentNo, &blobs.iter().map(Vec::as_slice).collect::<Vec<_>>()));
        self.documents.resize(self.documents.len().max(no + 1), Vec::new());
        self.documents[no] = blobs;
    }

    fn fill(&mut self, count: usize, mean: f64) {
        for no in 0..count {
            let blob = self.around(mean);
            self.set(no, vec![blob]);
        }
    }

    fn remove(&mut self, no: usize) {
        self.documents.swap_remove(no);
        self.column.swap_remove(no as DocumentNo, self.documents.len() as DocumentNo);
    }

    fn change(&mut self) {
        let no = self.below(300);
        if no < self.documents.len() && self.below(4) == 0 {
            return self.remove(no);
        }
        let blobs = (0..[0, 1, 1, 1, 1, 1, 1, 2][self.below(8)]).map(|_| self.awkward()).collect();
        self.set(no, blobs);
    }

    fn all(&self) -> RoaringBitmap {
        (0..self.documents.len() as DocumentNo).collect()
    }

    fn some(&mut self) -> RoaringBitmap {
        let rarity = [1, 1, 2, 5][self.below(4)];
        (0..400).filter(|_| self.below(rarity) == 0).collect()
    }

    fn probe(&self, blob: &[u8], goal: Goal) -> Arc<Probe> {
        Arc::new(Probe::new(&self.spec, blob, goal).unwrap())
    }

    fn scan(&self, probe: &Arc<Probe>) -> Scan {
        let mut scan = self.column.scan(probe, self.all(), f64::INFINITY);
        while !scan.advance() {}
        scan
    }

    fn exact(&self, probe: &Probe, no: DocumentNo) -> Option<f64> {
        self.documents.get(no as usize)?.iter().map(|blob| probe.distance(blob)).min_by(f64::total_cmp)
    }

    fn search(&self, probe: &Probe, earlier: Option<&Scan>) -> Vec<(DocumentNo, f64)> {
        self.column.search(probe, &self.all(), f64::INFINITY, earlier, &mut |no| self.exact(probe, no))
    }

    fn brute_force(&self, probe: &Probe, candidates: &RoaringBitmap) -> Vec<(DocumentNo, f64)> {
        let mut all: Vec<_> = candidates.iter().filter_map(|no| Some((no, self.exact(probe, no)?))).collect();
        all.sort_by(|left, right| left.1.partial_cmp(&right.1).unwrap());
        let last = all.iter().take(probe.count()).next_back().map(|found| found.1);
        all.retain(|found| Some(found.1) <= last && found.1 <= probe.radius());
        all
    }
}

fn check_search(mut model: Model) {
    (0..model.below(300)).for_each(|_| model.change());
    let query = model.awkward();
    let distances = model.brute_force(&model.probe(&query, ALL), &model.all());
    let [radius, distance_max, scan_max] =
        [60, 300, 200].map(|end| distances.get(model.below(end)).map_or(f64::INFINITY, |at| at.1));
    let goal = [Goal::Within(radius), Goal::Nearest { count: model.below(20), ef_runtime: 10 }][model.below(2)];
    let (probe, candidates) = (model.probe(&query, goal), model.some());
    let mut scan = model.column.scan(&probe, candidates, scan_max);
    for _ in 0..4 {
        let (candidates, readable) = (model.some(), model.some());
        let mut expected = model.brute_force(&probe, &(&candidates & &readable));
        expected.retain(|found| found.1 <= distance_max);
        for earlier in [None, Some(&scan)] {
            let mut exact = |no| model.exact(&probe, no).filter(|_| readable.contains(no));
            assert_eq!(model.column.search(&probe, &candidates, distance_max, earlier, &mut exact), expected);
        }
        (0..model.below(30)).for_each(|_| model.change());
        scan.advance();
    }
}

fn check_bounds(mut model: Model) {
    for _ in 0..20 {
        let (stored, query) = (model.awkward(), model.awkward());
        let distance = model.probe(&query, ALL).distance(&stored);
        model.set(0, vec![stored]);
        assert_eq!(model.search(&model.probe(&query, Goal::Within(distance)), None), [(0, distance)]);
        let mut shortlist = scan::Shortlist::new(Cutoff::new(1, f64::INFINITY));
        shortlist.advance(&model.column.rows, &model.probe(&query, ALL), &model.all());
        assert!(distance <= shortlist.cutoff.distance);
    }
}

proptest! {
    #[test]
    fn searches_equal_brute_force(
        algorithm in select(&[Algorithm::Flat, Algorithm::Hnsw][..]),
        element in select(&[Float32, Float64, Float16, BFloat16, Int8, UInt8][..]),
        metric in select(&METRICS[..]),
        dimensions in select(&[1, 2, 3, 32, 33, 130][..]),
        seed: u64,
    ) {
        let spec = VectorSpec { algorithm, ..spec(element, metric, dimensions) };
        check_bounds(Model::new(spec.clone(), seed));
        check_search(Model::new(spec, seed));
    }
}

#[test]
fn bounds_hold_for_the_longest_vectors() {
    for (seed, metric) in (0..).zip(METRICS) {
        check_bounds(Model::new(hnsw(metric, 32_768), seed));
    }
}

#[test]
fn distances_follow_their_definitions() {
    let distances = |element, left: [f64; 2], right: [f64; 2]| {
        METRICS.map(|metric| {
            let spec = spec(element, metric, 2);
            Probe::new(&spec, &blob(&spec, &left).unwrap(), TEN).unwrap().distance(&blob(&spec, &right).unwrap())
        })
    };
    for element in [Float32, Float16, BFloat16, Int8, UInt8] {
        assert_eq!(distances(element, [3.0, 4.0], [4.0, 3.0]), [0.04f32.into(), 2.0, -23.0]);
        assert_eq!(distances(element, [1.0, 7.0], [1.0, 7.0]), [0.0, 0.0, -49.0]);
        assert_eq!(distances(element, [3.0, 4.0], [0.0, 0.0]), [1.0, 25.0, 1.0]);
    }
    assert_eq!(distances(Float64, [1e300, 1e300], [1e300, -1e300]), [1.0, f64::INFINITY, 1.0]);
    assert_eq!(distances(Float64, [5e-324, 0.0], [-1e-300, 0.0]), [2.0, 0.0, 1.0]);
}

#[test]
fn short_floats_round_to_the_nearest_and_ties_to_even() {
    for (element, one, infinity) in [(Float16, 0x3c00, 0x7c00u16), (BFloat16, 0x3f80, 0x7f80)] {
        let spec = spec(element, Metric::L2, 1);
        let value = |bits: u16| spec.numbers_of(&bits.to_le_bytes()).map(|numbers| numbers[0]);
        assert_eq!([one, one | 0x8000, infinity].map(value), [Some(1.0), Some(-1.0), None]);
        for bits in 1..infinity {
            let (below, number) = (value(bits - 1).unwrap(), value(bits).unwrap());
            assert_eq!(blob(&spec, &[-number]).unwrap(), (bits | 0x8000).to_le_bytes());
            assert_eq!(blob(&spec, &[below.midpoint(number)]).unwrap(), (bits & !1).to_le_bytes());
        }
    }
}

#[test]
fn malformed_vectors_are_refused() {
    let floats = [(Float64, f64::NAN), (Float32, 1e39), (BFloat16, 1e300), (Float16, 65520.0)];
    for (element, number) in floats.into_iter().chain([(Int8, 128.0), (Int8, 0.5), (UInt8, -1.0)]) {
        for numbers in [&[number][..], &[], &[1.0, 1.0]] {
            assert_eq!(blob(&spec(element, Metric::L2, 1), numbers), None);
        }
    }
    let mut model = Model::new(spec(Float32, Metric::L2, 1), 0);
    for malformed in [&f32::NAN.to_le_bytes()[..], &f32::INFINITY.to_le_bytes(), &[0; 5]] {
        model.fill(1, 0.0);
        assert!(Probe::new(&model.spec, malformed, TEN).is_err());
        assert!(!model.column.set(0, &[&[0; 4], malformed]));
        assert_eq!(model.search(&model.probe(&[0; 4], TEN), None), []);
    }
}

#[test]
fn an_unfinished_outdated_or_unrelated_scan_changes_no_result() {
    let [mut model, mut other] = [1, 2].map(|seed| Model::new(spec(Float32, Metric::L2, 3), seed));
    model.fill(20_000, 0.0);
    other.fill(20_000, 0.0);
    let [probe, other_probe] = [model.around(0.0), model.around(0.0)].map(|query| model.probe(&query, TEN));
    let mut unfinished = model.column.scan(&probe, model.all(), f64::INFINITY);
    assert!(!unfinished.advance());
    let scans = [unfinished, model.scan(&probe), model.scan(&other_probe), other.scan(&probe)];
    for _ in 0..2 {
        let expected = model.brute_force(&probe, &model.all());
        scans.iter().for_each(|scan| assert_eq!(model.search(&probe, Some(scan)), expected));
        // The rows' versions wrap around.
        model.fill(1 << 16, 0.0);
    }
}

#[test]
fn few_originals_are_read_even_if_a_dimension_dominates() {
    let mut model = Model::new(spec(Float32, Metric::Cosine, 384), 0);
    for no in 0..1000 {
        let blob = [&12f32.to_le_bytes(), &model.around(0.0)[4..]].concat();
        model.set(no, vec![blob]);
    }
    let (probe, mut reads) = (model.probe(&model.documents[0][0], TEN), 0);
    let found = model.column.search(&probe, &model.all(), f64::INFINITY, None, &mut |no| {
        reads += 1;
        model.exact(&probe, no)
    });
    assert_eq!(found, model.brute_force(&probe, &model.all()));
    assert!(reads <= 35, "{reads}");
}

#[test]
fn sketches_follow_drifting_data_and_give_the_same_on_every_cpu() {
    for metric in METRICS {
        let (mut model, mut hits) = (Model::new(hnsw(metric, 128), 0), 0);
        for mean in [1.0, -1.0] {
            (0..2).for_each(|_| model.fill(1500, mean));
            for _ in 0..20 {
                let query = model.around(mean);
                let probe = model.probe(&query, TEN);
                let [portable, native] = [Level::baseline(), Level::new()].map(|level| {
                    model.column.rows.instructions = level;
                    model.scan(&probe)
                });
                assert_eq!(portable.shortlist.entries, native.shortlist.entries);
                let expected = model.brute_force(&probe, &model.all());
                hits += model.search(&probe, Some(&native)).iter().filter(|found| expected.contains(found)).count();
                let all = model.search(&probe, None);
                for count in 1..all.len() {
                    let mut exact = |no| model.exact(&probe, no);
                    assert_eq!(
                        model.column.search(&probe, &model.all(), all[count - 1].1, None, &mut exact),
                        all[..count]
                    );
                }
                let thorough = model.probe(&query, Goal::Nearest { count: 10, ef_runtime: 1000 });
                assert_eq!(model.search(&thorough, None), expected);
                let mut blocks = native.rows.blocks.iter().flatten();
                assert!(blocks.all(|block| quantize::dot(&block.center, &probe.direction) > 0.6));
            }
        }
        assert!(hits >= 392, "{metric:?}: {hits} of 400");
    }
}

#[test]
fn memory_follows_the_number_of_rows() {
    let mut model = Model::new(hnsw(Metric::Cosine, 384), 0);
    model.fill(1000, 0.0);
    for rows in (1..=1000).rev() {
        assert!((rows * model.spec.row_bytes()..rows * 465 + 14_000).contains(&model.column.bytes()));
        model.remove(rows / 2);
    }
    assert_eq!(model.column.bytes(), 0);
}

#[test]
fn sketches_cope_with_gaps_filters_and_awkward_vectors() {
    for metric in METRICS {
        let mut model = Model::new(hnsw(metric, 130), 0);
        model.fill(2500, 0.0);
        (500..800).for_each(|no| model.set(no, Vec::new()));
        let candidates: RoaringBitmap = (0..3000).step_by(2).collect();
        for _ in 0..20 {
            let query = model.awkward();
            let probe = model.probe(&query, Goal::Nearest { count: 10, ef_runtime: 1000 });
            let mut scan = model.column.scan(&probe, candidates.clone(), f64::INFINITY);
            scan.advance();
            (0..30).for_each(|_| model.change());
            let mut exact = |no| model.exact(&probe, no);
            let found = model.column.search(&probe, &candidates, f64::INFINITY, Some(&scan), &mut exact);
            assert_eq!(found, model.brute_force(&probe, &candidates));
        }
    }
}

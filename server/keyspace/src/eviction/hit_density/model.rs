//! Learns how often items are hit, by their age and the number of their uses.
//!
//! A cell of the table counts the hits on such items, and their *exposure*: how many of them were cached, summed over
//! all requests. The quotient is the probability that a request hits one given item. Cells with little data lean on a
//! prior that rises with the uses and falls slowly with the age.

/// Ages are in steps of half a power of two.
const AGES: usize = 72;
/// The typical number of uses in each class.
const CLASS_USES: [f32; 8] = [1.0, 2.0, 3.0, 5.0, 11.0, 22.0, 45.0, 128.0];
/// The prior falls by this factor with each step of age: by the fourth root of the age.
const PRIOR_DECLINE: f32 = 0.917;
/// The weight of the prior in each cell, in hits.
const PRIOR_HITS: f32 = 6.0;
/// The factor by which each update weakens the counts.
const DECAY: f32 = 0.97;

type Cells = [[f32; AGES]; CLASS_USES.len()];

pub(crate) struct HitModel {
    hits: Cells,
    exposure: Cells,
    /// The inverse of the expected hit rate.
    cost: Cells,
}

#[inline]
fn cell(uses: u16, age: u64) -> (usize, usize) {
    let class = if uses < 4 { usize::from(uses.saturating_sub(1)) } else { uses.ilog2() as usize + 1 };
    let (age, last) = (age + 2, CLASS_USES.len() - 1);
    let exponent = age.ilog2() - 1;
    (class.min(last), (2 * exponent as usize + (age >> exponent & 1) as usize).min(AGES - 1))
}

impl Default for HitModel {
    fn default() -> Self {
        let empty = [[0.0; AGES]; CLASS_USES.len()];
        let mut model = Self { hits: empty, exposure: empty, cost: empty };
        model.update();
        model
    }
}

impl HitModel {
    #[inline]
    pub fn add_hit(&mut self, uses: u16, age: u64) {
        let (class, age) = cell(uses, age);
        self.hits[class][age] += 1.0;
    }

    pub fn add_exposure(&mut self, uses: u16, age: u64, weight: f32) {
        let (class, age) = cell(uses, age);
        self.exposure[class][age] += weight;
    }

    /// The item with the highest score is evicted first.
    #[inline]
    pub fn eviction_score(&self, uses: u16, age: u64, bytes: usize) -> f32 {
        let (class, age) = cell(uses, age);
        self.cost[class][age] * bytes as f32
    }

    /// Computes the scores from the counts.
    pub fn update(&mut self) {
        let decline: [f32; AGES] = std::array::from_fn(|age| PRIOR_DECLINE.powi(age as i32));
        let expected = |(row, uses): (&[f32; AGES], f32)| {
            uses * row.iter().zip(decline).map(|(exposure, prior)| exposure * prior).sum::<f32>()
        };
        let expected: f32 = self.exposure.iter().zip(CLASS_USES).map(expected).sum();
        let scale = (self.hits.as_flattened().iter().sum::<f32>() + 1.0) / (expected + 1.0);
        for (class, uses) in CLASS_USES.into_iter().enumerate() {
            // An item is worth keeping through ages with few hits if many follow. So each age gets the best rate of
            // any span of ages that begins with it.
            let (mut later_hits, mut later_exposure) = (0.0, 0.0);
            for age in (0..AGES).rev() {
                let mut hits = self.hits[class][age] + PRIOR_HITS;
                let mut exposure = self.exposure[class][age] + PRIOR_HITS / (scale * uses * decline[age]);
                if later_hits * exposure > hits * later_exposure {
                    (hits, exposure) = (hits + later_hits, exposure + later_exposure);
                }
                self.cost[class][age] = exposure / hits;
                (later_hits, later_exposure) = (hits, exposure);
            }
        }
        // Denormal numbers would be slow.
        let counts = self.hits.as_flattened_mut().iter_mut().chain(self.exposure.as_flattened_mut());
        counts.for_each(|count| *count = if *count > 0.01 { *count * DECAY } else { 0.0 });
    }
}

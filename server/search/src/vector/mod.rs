//! Vector fields. A search scans a quantized copy of the vectors, and reads only a few originals.
//!
//! Each stage drops the rows that cannot beat the distance found so far:
//!
//! 1. `sketch`: one bit for each dimension gives a probable bound. Only for the nearest neighbours in an HNSW field.
//! 2. `scan`: one byte for each dimension gives certain bounds. For a small radius, the first third is usually enough.
//! 3. `search`: the originals give the distances.
//!
//! Vector instructions sum only integers, so results are the same on every CPU.

mod block;
mod column;
mod element;
mod probe;
mod quantize;
mod scan;
mod search;
mod sketch;
#[cfg(test)]
mod tests;

pub use column::Column;
pub use probe::Probe;
pub use scan::{Cutoff, Scan};
pub use search::Originals;

#[derive(Debug, Clone, PartialEq)]
pub struct VectorSpec {
    pub algorithm: Algorithm,
    pub element: ElementType,
    pub metric: Metric,
    pub dimensions: usize,
    /// EF_RUNTIME, unless a query has its own.
    pub ef_runtime: usize,
    /// The other tuning parameters, by their names in FT.INFO. They are only reported.
    pub tuning: Vec<(&'static str, f64)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Algorithm {
    Flat,
    Hnsw,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ElementType {
    Float32,
    Float64,
    Float16,
    BFloat16,
    Int8,
    UInt8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Metric {
    Cosine,
    /// The squared Euclidean distance.
    L2,
    InnerProduct,
}

/// The vectors that a query asks for.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Goal {
    Nearest { count: usize, ef_runtime: usize },
    Within(f64),
}

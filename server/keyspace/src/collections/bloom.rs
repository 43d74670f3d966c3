//! Scaling Bloom filters: a chain of layers, each with a larger capacity and a lower error rate than the one before.
//!
//! Bit positions are those of Redis, so that its filters can be imported and exported. A filter is encoded as
//! BF.SCANDUMP returns it, little-endian:
//! ```text
//! header:     items (u64), layers (u32), options (u32), expansion (u32), then for each layer:
//!             bytes, bits, items (u64), error rate, bits per item (f64), hashes (u32), capacity (u64), power (u8)
//! the bits of each layer
//! ```

use super::{Edit, Large, StoredCollection, allocated_bytes};
use larder_base::byte_reader::ByteReader;
use smallvec::SmallVec;
use std::f64::consts::LN_2;

/// The most bytes of all layers. A DUMP payload must stay below 512 MiB.
pub const BYTES_MAX: usize = 500 << 20;
/// The error rate is at least halved with each layer, and a double has no smaller number.
const LAYERS_MAX: usize = 1075;

/// Options: the number of bits is not rounded to a power of two; hashes have 64 bits; there is only one layer.
const UNROUNDED: u32 = 1;
const WIDE_HASHES: u32 = 4;
const NON_SCALING: u32 = 8;

/// The two hashes of an item, from which all its bit positions follow.
#[derive(Debug, Clone, Copy)]
pub struct ItemHash(pub u64, pub u64);

/// The size of a layer, before its memory is taken.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Shape {
    pub capacity: u64,
    pub error_rate: f64,
    pub bits_per_item: f64,
    pub hashes: u32,
    pub bytes: usize,
    /// If not 0, only `2^power` bits are used (RedisBloom before 2.2).
    pub power: u8,
}

impl Shape {
    /// `None` if it exceeds [`BYTES_MAX`], or its error rate is too small for a double.
    fn new(capacity: u64, error_rate: f64) -> Option<Self> {
        let bits_per_item = -libm::log(error_rate) / (LN_2 * LN_2);
        let bytes = ((capacity as f64 * bits_per_item) as u64).max(1).div_ceil(64) * 8;
        let (hashes, bytes) = ((LN_2 * bits_per_item).ceil() as u32, usize::try_from(bytes).ok()?);
        Some(Self { capacity, error_rate, bits_per_item, hashes, bytes, power: 0 }).filter(Self::is_valid)
    }

    /// The first layer of a filter. That of a scaling one has half the error rate, so that all together keep it.
    pub fn first(capacity: u64, error_rate: f64, scales: bool) -> Option<Self> {
        Self::new(capacity, if scales { error_rate / 2.0 } else { error_rate })
    }

    fn is_valid(&self) -> bool {
        (1..=BYTES_MAX).contains(&self.bytes)
            && self.error_rate > 0.0
            && self.error_rate < 1.0
            && (1..=LAYERS_MAX as u32).contains(&self.hashes)
            && (1..=i64::MAX as u64 / LAYERS_MAX as u64).contains(&self.capacity)
            && u32::from(self.power) <= (8 * self.bytes).ilog2()
    }

    fn positions(&self, ItemHash(first, step): ItemHash) -> impl Iterator<Item = (usize, u8)> + use<> {
        let bits = if self.power > 0 { 1 << self.power } else { 8 * self.bytes as u64 };
        let positions = (0..u64::from(self.hashes)).map(move |at| first.wrapping_add(at.wrapping_mul(step)) % bits);
        positions.map(|bit| ((bit / 8) as usize, 1 << (bit % 8)))
    }
}

#[derive(Debug, Clone, PartialEq)]
pub struct Layer {
    pub shape: Shape,
    pub items: u64,
    pub bits: Vec<u8>,
}

impl Layer {
    fn empty(shape: Shape) -> Self {
        Self { shape, items: 0, bits: vec![0; shape.bytes] }
    }
}

/// A filter, or the header of one, whose layers have no bits yet.
#[derive(Debug, Clone, PartialEq)]
pub struct Bloom {
    pub options: u32,
    pub expansion: u32,
    pub layers: Vec<Layer>,
}

/// Why an item cannot be added.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Full {
    NonScaling,
    TooLarge,
}

impl Bloom {
    /// With an expansion of 0, it does not scale.
    pub fn new(first: Shape, expansion: u32) -> Self {
        let options = UNROUNDED | WIDE_HASHES | if expansion == 0 { NON_SCALING } else { 0 };
        Self { options, expansion, layers: vec![Layer::empty(first)] }
    }

    pub fn scales(&self) -> bool {
        self.options & NON_SCALING == 0
    }

    pub fn items(&self) -> u64 {
        self.layers.iter().map(|layer| layer.items).sum()
    }

    /// The bytes of all layers.
    pub fn bit_bytes(&self) -> usize {
        self.layers.iter().map(|layer| layer.shape.bytes).sum()
    }

    pub fn contains(&self, hash: ItemHash) -> bool {
        let has = |layer: &Layer| layer.shape.positions(hash).all(|(byte, mask)| layer.bits[byte] & mask != 0);
        self.layers.iter().rev().any(has)
    }

    /// The layer that must be added before the next item.
    ///
    /// # Errors
    /// If there can be none.
    pub fn growth(&self) -> Result<Option<Shape>, Full> {
        self.growth_for(1)
    }

    /// The first layer that must be added for `count` new items.
    ///
    /// # Errors
    /// If there can be no such layer.
    pub fn growth_for(&self, count: u64) -> Result<Option<Shape>, Full> {
        let Layer { shape, items, .. } = self.layers.last().expect("a filter has a layer");
        // With halves alone, as in Redis, the rates would add up to the filter's, which small layers slightly exceed.
        let error_rate = shape.error_rate / if self.layers.len() == 1 { 4.0 } else { 2.0 };
        match self.scales() {
            _ if items.saturating_add(count) <= shape.capacity => Ok(None),
            false => Err(Full::NonScaling),
            true => Shape::new(shape.capacity.saturating_mul(self.expansion.into()), error_rate)
                .filter(|next| self.bit_bytes() + next.bytes <= BYTES_MAX && self.layers.len() < LAYERS_MAX)
                .map(Some)
                .ok_or(Full::TooLarge),
        }
    }

    /// Whether the header is within all limits. Filters with hashes of 32 bits (RedisBloom 1) are not.
    pub fn is_valid(&self) -> bool {
        (1..=LAYERS_MAX).contains(&self.layers.len())
            && self.layers.iter().all(|layer| layer.shape.is_valid() && layer.items <= layer.shape.capacity)
            && self.bit_bytes() <= BYTES_MAX
            && self.options & WIDE_HASHES != 0
            && (self.expansion > 0 || !self.scales())
    }

    pub fn header(&self) -> Vec<u8> {
        let mut out = self.items().to_le_bytes().to_vec();
        out.extend([self.layers.len() as u32, self.options, self.expansion].iter().flat_map(|it| it.to_le_bytes()));
        for Layer { shape, items, .. } in &self.layers {
            let bytes = shape.bytes as u64;
            let numbers = [bytes, 8 * bytes, *items, shape.error_rate.to_bits(), shape.bits_per_item.to_bits()];
            out.extend(numbers.iter().flat_map(|number| number.to_le_bytes()));
            out.extend(shape.hashes.to_le_bytes().into_iter().chain(shape.capacity.to_le_bytes()).chain([shape.power]));
        }
        out
    }

    /// Reads a valid header. The layers have no bits.
    pub fn read_header(reader: &mut ByteReader<'_>) -> Option<Self> {
        let mut number = |bytes| Some(reader.take(bytes)?.iter().rfold(0, |sum, byte| sum << 8 | u64::from(*byte)));
        let (items, count, options, expansion) = (number(8)?, number(4)?, number(4)? as u32, number(4)? as u32);
        let layer = |_| {
            let (bytes, bits, items) = (number(8)?, number(8)?, number(8)?);
            let (error_rate, bits_per_item) = (f64::from_bits(number(8)?), f64::from_bits(number(8)?));
            let (hashes, capacity, power) = (number(4)? as u32, number(8)?, number(1)? as u8);
            let shape = Shape { capacity, error_rate, bits_per_item, hashes, bytes: bytes.try_into().ok()?, power };
            (bytes.checked_mul(8)? == bits).then_some(Layer { shape, items, bits: Vec::new() })
        };
        let filter = Self { options, expansion, layers: (0..count).map(layer).collect::<Option<_>>()? };
        (filter.is_valid() && filter.items() == items).then_some(filter)
    }

    /// Gives the layers of a header their bits, all zero.
    pub fn allocate(&mut self) {
        self.layers.iter_mut().for_each(|layer| layer.bits = vec![0; layer.shape.bytes]);
    }

    /// The layer that has a byte, counted through all of them, and its position there.
    pub fn locate(&self, mut offset: usize) -> Option<(usize, usize)> {
        let is_past = |layer: &Layer| offset.checked_sub(layer.bits.len()).map(|rest| offset = rest).is_none();
        let layer = self.layers.iter().position(is_past)?;
        Some((layer, offset))
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let reader = &mut ByteReader::new(bytes);
        let mut filter = Self::read_header(reader)?;
        for layer in &mut filter.layers {
            layer.bits = reader.take(layer.shape.bytes)?.to_vec();
        }
        reader.is_empty().then_some(filter)
    }

    pub(super) fn bytes(&self) -> usize {
        let parts = [size_of::<Self>(), self.layers.capacity() * size_of::<Layer>()];
        parts.into_iter().chain(self.layers.iter().map(|layer| layer.bits.len())).map(allocated_bytes).sum()
    }

    pub(super) fn undo(&mut self, inverse: Inverse) {
        match inverse {
            Inverse::Grown => drop(self.layers.pop()),
            Inverse::Added(bits) => {
                let layer = self.layers.last_mut().expect("a filter has a layer");
                layer.items -= 1;
                bits.into_iter().for_each(|(byte, mask)| layer.bits[byte as usize] &= !mask);
            }
            Inverse::Loaded { layer, at, old } => self.layers[layer].bits[at..at + old.len()].copy_from_slice(&old),
        }
    }
}

pub(super) enum Inverse {
    Grown,
    /// The bits of the last layer that an item has set.
    Added(SmallVec<(u32, u8), 4>),
    Loaded {
        layer: usize,
        at: usize,
        old: Vec<u8>,
    },
}

impl Inverse {
    pub(super) fn heap_bytes(&self) -> usize {
        match self {
            Self::Grown => 0,
            Self::Added(bits) => size_of_val(&bits[..]),
            Self::Loaded { old, .. } => old.len(),
        }
    }
}

pub type BloomRef<'a> = &'a Bloom;

/// A filter that a command is changing.
pub struct BloomMut<'a, 'b>(pub &'a mut Edit<'b>);

fn filter_of(stored: &mut StoredCollection) -> &mut Bloom {
    let StoredCollection::Large(large) = stored else { unreachable!("a new filter is filled first") };
    let Large::Bloom(filter) = &mut **large else { unreachable!("the kind was checked") };
    filter
}

impl BloomMut<'_, '_> {
    /// Fills a new filter.
    pub fn fill(&mut self, filter: Bloom) {
        (*self.0.stored, self.0.changed) = (StoredCollection::Large(Box::new(Large::Bloom(Box::new(filter)))), true);
    }

    pub fn view(&mut self) -> &Bloom {
        filter_of(self.0.stored)
    }

    /// Adds an item that the filter does not contain, after the layer that [`Bloom::growth`] has returned.
    pub fn add(&mut self, hash: ItemHash, growth: Option<Shape>) {
        self.0.changed = true;
        self.0.limit_inverses();
        let (filter, recorder) = (filter_of(self.0.stored), &mut self.0.recorder);
        if let Some(shape) = growth {
            filter.layers.push(Layer::empty(shape));
            recorder.record(|| Inverse::Grown);
        }
        let layer = filter.layers.last_mut().expect("a filter has a layer");
        recorder.record(|| {
            let unset = layer.shape.positions(hash).filter(|(byte, mask)| layer.bits[*byte] & mask == 0);
            Inverse::Added(unset.map(|(byte, mask)| (byte as u32, mask)).collect())
        });
        layer.shape.positions(hash).for_each(|(byte, mask)| layer.bits[byte] |= mask);
        layer.items += 1;
    }

    /// Overwrites bytes of a layer, which must have them.
    pub fn load(&mut self, (layer, at): (usize, usize), bytes: &[u8]) {
        self.0.changed = true;
        let target = &mut filter_of(self.0.stored).layers[layer].bits[at..at + bytes.len()];
        self.0.recorder.record(|| Inverse::Loaded { layer, at, old: target.to_vec() });
        target.copy_from_slice(bytes);
    }
}

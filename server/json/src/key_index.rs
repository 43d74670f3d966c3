//! Finds the page of an object's key: a hash table with linear probing, and three bytes in a slot.
//!
//! A slot has the id of a page, and bits of the key's hash in the rest. The key itself is only in its page. Two keys
//! with equal slots may use each other's, since both lead to the same page.

use larder_base::allocation::allocated_bytes;
use siphasher::sip::SipHasher13;

const EMPTY: u32 = 0;
const TOMBSTONE: u32 = 1;
const FIRST_ID: usize = 2;
const SLOT_BITS: u32 = 24;

/// The secret key of the hash function.
pub(crate) type Seed = [u8; 16];

pub(crate) struct KeyIndex {
    seed: Seed,
    slots: Box<[[u8; 3]]>,
    /// The slots that are not empty.
    used: usize,
    id_bits: u32,
    /// The position of each page, by its id.
    positions: Vec<u32>,
}

impl KeyIndex {
    /// An empty index with room for so many keys and pages, and for some growth.
    pub fn new(seed: Seed, keys: usize, pages: usize) -> Self {
        let slots = vec![[0; 3]; keys + keys / 3 + 16].into();
        let id_bits = ((2 * pages + 16).ilog2() + 1).min(SLOT_BITS);
        Self { seed, slots, used: 0, id_bits, positions: vec![0; FIRST_ID] }
    }

    /// Whether it can take so many more keys and pages, and is not too large for the object's `count` keys.
    pub fn fits(&self, keys: usize, pages: usize, count: usize) -> bool {
        10 * (self.used + keys) <= 9 * self.slots.len()
            && self.positions.len() + pages <= 1 << self.id_bits
            && self.slots.len() <= 2 * count + 32
    }

    pub fn new_id(&mut self) -> u32 {
        self.positions.push(0);
        self.positions.len() as u32 - 1
    }

    pub fn place(&mut self, id: u32, position: usize) {
        self.positions[id as usize] = position as u32;
    }

    /// The hash bits of a key's slot, and the slots where it may be, with their contents. The last one is empty.
    fn probe(&self, key: &[u8]) -> (u32, impl Iterator<Item = (usize, u32)> + use<'_>) {
        let hash = SipHasher13::new_with_key(&self.seed).hash(key);
        let home = (((hash >> 32) * self.slots.len() as u64) >> 32) as usize;
        let slots = (home..self.slots.len()).chain(0..home).map(|at| {
            let [a, b, c] = self.slots[at];
            (at, u32::from_le_bytes([a, b, c, 0]))
        });
        (hash as u32 & ((1 << SLOT_BITS) - (1 << self.id_bits)), slots)
    }

    fn write(&mut self, at: usize, slot: u32) {
        self.slots[at].copy_from_slice(&slot.to_le_bytes()[..3]);
    }

    pub fn insert(&mut self, key: &[u8], id: u32) {
        let (bits, (at, old)) = {
            let (bits, mut slots) = self.probe(key);
            (bits, slots.find(|(_, slot)| *slot <= TOMBSTONE).expect("the caller has checked for room"))
        };
        self.used += usize::from(old == EMPTY);
        self.write(at, bits | id);
    }

    pub fn remove(&mut self, key: &[u8], id: u32) {
        let at = {
            let (bits, mut slots) = self.probe(key);
            slots.find(|(_, slot)| *slot == bits | id).expect("the key is in the index").0
        };
        self.write(at, TOMBSTONE);
    }

    /// The positions of the pages that may have the key.
    pub fn candidates(&self, key: &[u8]) -> impl Iterator<Item = usize> + use<'_> {
        let (bits, slots) = self.probe(key);
        let ids = slots.take_while(|(_, slot)| *slot != EMPTY).filter(|(_, slot)| *slot != TOMBSTONE);
        let ids = ids.map(move |(_, slot)| slot ^ bits).filter(|id| id >> self.id_bits == 0);
        ids.map(|id| self.positions[id as usize] as usize)
    }

    pub fn memory_bytes(&self) -> usize {
        let positions = self.positions.capacity() * size_of::<u32>();
        [size_of::<Self>(), size_of_val(&*self.slots), positions].map(allocated_bytes).iter().sum()
    }
}

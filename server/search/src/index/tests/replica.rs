//! A keyspace with indexes, and everything that can happen to it between searches.

use super::generator::Generator;
use super::model::{BODY, FIELDS, Row, SCORE, TITLE};
use crate::FieldNo;
use crate::index::{Meter, Policy, Reader, SLICE, Sacrifice, maintain, shed};
use crate::schema::Schema;
use larder_base::clock::{TICKS_PER_MS, Tick, UnixMs};
use larder_base::ids::DatabaseNo;
use larder_base::map_epoch::PartitionMapEpoch;
use larder_base::random::SplitMix;
use larder_base::search_catalog::{Catalog, CatalogChange, Definition, IndexRecord};
use larder_base::search_memory::SearchMemory;
use larder_json::{Change, Parsed};
use larder_keyspace::cache::{Invalidation, Target};
use larder_keyspace::collections::CollectionKind;
use larder_keyspace::collections::hash::HashMut;
use larder_keyspace::collections::json::JsonMut;
use larder_keyspace::compression::{CompressionMode, Compressor, Pressure};
use larder_keyspace::{Deadline, EvictionGroup, EvictionPolicy, HashSeed, Keyspace, KeyspaceShape, Policies, ValueRef};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub const LRU: EvictionGroup = EvictionGroup::Under(EvictionPolicy::AllKeysLru);

pub fn meter(budget: u64) -> Meter {
    Meter::new(budget, || 0, u64::MAX)
}

pub struct Replica {
    pub keyspace: Keyspace,
    pub catalog: Catalog,
    pub random: Generator,
    pub now: UnixMs,
    pub keys: Vec<String>,
    /// For hashes and for JSON in database 0, and for hashes in database 1.
    pub indexes: Vec<Arc<IndexRecord>>,
    pub memory: Arc<SearchMemory>,
    /// As in a [`Policy`].
    pub used: BTreeSet<(u64, FieldNo)>,
    pub unused_bytes_max: usize,
    pub used_bytes_max: usize,
    /// Number of changes that have dropped shards or moved them to another database.
    pub upheavals: u64,
    pub has_savepoint: bool,
    compressor: Arc<Compressor>,
    tick: Tick,
}

impl Replica {
    pub fn new(seed: u64, regions: u16, keys: usize) -> Self {
        let shape = KeyspaceShape::of(PartitionMapEpoch((regions > 1).into()), true, regions);
        let mut keyspace = Keyspace::of_shape(HashSeed::default(), shape);
        keyspace.set_policies(&Policies::common(EvictionPolicy::AllKeysLru));
        assert_eq!(keyspace.regions(), regions);
        Self {
            keyspace,
            catalog: Catalog::default(),
            random: Generator(SplitMix::new(seed)),
            now: 1_000_000,
            keys: (0..keys)
                .map(|no| format!("{}{no}", ["a:", "a:", "a:", "b:", "b:", "b:", "a", "c:"][no % 8]))
                .collect(),
            indexes: Vec::new(),
            memory: Arc::default(),
            used: BTreeSet::new(),
            unused_bytes_max: usize::MAX,
            used_bytes_max: usize::MAX,
            upheavals: 0,
            has_savepoint: false,
            compressor: Compressor::new(CompressionMode::Always),
            tick: 1 << 40,
        }
    }

    pub fn create(&mut self, database: u16, arguments: &str) -> Arc<IndexRecord> {
        let (id, arguments) = (self.catalog.version(), arguments.split(' ').map(Vec::from).collect());
        let definition = Definition::new(DatabaseNo(database), &id.to_le_bytes(), arguments);
        self.catalog.apply(id, CatalogChange::Create(definition)).unwrap();
        Arc::clone(self.catalog.by_id(id).unwrap())
    }

    pub fn drop_indexes(&mut self) {
        self.catalog.apply(self.catalog.version(), CatalogChange::Flush { database: None }).unwrap();
    }

    /// Replaces the indexes by new ones, and gives most keys a document.
    pub fn fill(&mut self) {
        let head = format!("PREFIX 3 a: b: a:1 SCORE {SCORE} SCHEMA");
        let hash = format!("ON HASH {head} {}", FIELDS.map(|(name, kind)| format!("{name} {kind}")).join(" "));
        let paths = FIELDS.map(|(name, kind)| format!("$.{name}[*] AS {name} {kind}")).join(" ");
        self.drop_indexes();
        self.indexes =
            vec![self.create(0, &hash), self.create(0, &format!("ON JSON {head} {paths}")), self.create(1, &hash)];
        self.keyspace.select(DatabaseNo::FIRST);
        self.keys.clone().iter().for_each(|key| self.store(key.as_bytes()));
    }

    pub fn maintain(&mut self, full: &[DatabaseNo]) -> bool {
        let Self { ref catalog, ref used, ref memory, unused_bytes_max, used_bytes_max, now, .. } = *self;
        let policy = Policy { catalog, full, used, memory, unused_bytes_max, used_bytes_max, now };
        maintain(&mut self.keyspace, &policy, &meter(SLICE))
    }

    pub fn settle(&mut self) {
        assert!((0..100_000).any(|_| !self.maintain(&[])));
    }

    pub fn reader<'a>(&'a mut self, record: &'a IndexRecord, meter: &'a Meter) -> Reader<'a> {
        self.keyspace.select(record.database);
        Reader {
            keyspace: &mut self.keyspace,
            record,
            now: self.now,
            owns: None,
            meter,
            memory: &self.memory,
            may_build: true,
        }
    }

    /// Randomly adds or drops a TEXT index, or runs maintenance.
    fn tend(&mut self) {
        let (id, field) = (self.indexes[self.random.below(3)].id, self.random.pick(&[TITLE, BODY]));
        match self.random.below(40) {
            0 => self.catalog.apply(self.catalog.version(), CatalogChange::IndexField { id, field }).unwrap(),
            1..9 => _ = self.used.remove(&(id, field)) || self.used.insert((id, field)),
            9..12 => {
                let sacrifice =
                    self.random.pick(&[Sacrifice::UnfinishedFields, Sacrifice::UsedFields, Sacrifice::IdleScans]);
                shed(&mut self.keyspace, sacrifice, &|| true);
            }
            _ => {
                let full = self.random.one_in(2).then(Default::default);
                self.maintain(full.as_slice());
            }
        }
    }

    /// The documents that an ordinary read would see.
    pub fn rows(&mut self, record: &IndexRecord) -> BTreeMap<String, Row> {
        let key_type = Schema::of(record).unwrap().key_type;
        self.keyspace.select(record.database);
        let row =
            |key: &str| Row::of(self.keyspace.peek(key.as_bytes(), self.now)?.read(&mut Vec::new()).value, key_type);
        let keys = self.keys.iter().filter(|key| key.starts_with("a:") || key.starts_with("b:"));
        keys.filter_map(|key| Some((key.clone(), row(key)?))).collect()
    }

    fn key(&mut self) -> Vec<u8> {
        self.keys[self.random.below(self.keys.len())].clone().into()
    }

    fn deadline(&mut self) -> UnixMs {
        self.now + 1 + self.random.below(8) as u64
    }

    fn store(&mut self, key: &[u8]) {
        let random = &mut self.random;
        let document = match random.one_in(3) {
            true => self.keyspace.build(CollectionKind::Json, |edit| JsonMut(edit).fill(&parsed(&random.json()))),
            false => self.keyspace.build(CollectionKind::Hash, |edit| {
                HashMut(edit).set(b"padding", random.padding().as_bytes());
                for (field, (name, _)) in FIELDS.iter().enumerate() {
                    _ = random.one_in(6) || HashMut(edit).set(name.as_bytes(), &random.hash_value(field));
                }
            }),
        };
        let deadline = if self.random.one_in(6) { Deadline::At(self.deadline()) } else { Deadline::Clear };
        self.keyspace.store_collection(key, document, deadline, Some(self.tick));
    }

    /// Changes one field in place.
    fn edit(&mut self, key: &[u8]) {
        let (field, deadline, now) = (self.random.below(FIELDS.len()), self.deadline(), self.now);
        let (name, random) = (FIELDS[field].0, &mut self.random);
        if let Some(ValueRef::Json(root)) = self.keyspace.peek(key, now).and_then(|item| item.plain()) {
            let at =
                larder_json::Path::parse(format!("$.{name}").as_bytes()).unwrap().select(root).unwrap()[0].at.clone();
            let change = Change::replace(at, parsed(&random.json_list(field)).text.to_vec());
            self.keyspace
                .edit_collection(key, now, CollectionKind::Json, false, None, |it| JsonMut(it).apply(&change))
                .unwrap();
            return;
        }
        _ = self.keyspace.edit_collection(key, now, CollectionKind::Hash, true, None, |edit| match random.below(8) {
            0 => HashMut(edit).remove(name.as_bytes()),
            1 => HashMut(edit).set_deadline(name.as_bytes(), None),
            2..5 => HashMut(edit).set_keeping(name.as_bytes(), &random.hash_value(field)),
            _ => {
                HashMut(edit).set(name.as_bytes(), &random.hash_value(field));
                HashMut(edit).set_deadline(name.as_bytes(), Some(deadline))
            }
        });
    }

    pub fn invalidate(&mut self, prefix: &[u8]) {
        let invalidation = Invalidation::new(Target::Prefix(prefix.into()), self.random.one_in(2));
        self.keyspace.invalidate(&invalidation, None, self.now);
    }

    /// Makes one random change.
    pub fn change(&mut self) {
        let (key, deadline) = (self.key(), self.deadline());
        self.keyspace.select(DatabaseNo(self.random.one_in(5).into()));
        self.tick += TICKS_PER_MS;
        match self.random.below(100) {
            0..32 => self.store(&key),
            32..60 => self.edit(&key),
            60..63 => self.keyspace.set_string(&key, b"text", Deadline::Clear, None),
            63..67 => _ = self.keyspace.remove(&key),
            67..72 => _ = self.keyspace.set_deadline(&key, self.random.one_in(2).then_some(deadline)),
            72..74 => {
                let other = self.key();
                if let Some((document, _)) = self.keyspace.take_collection(&key) {
                    self.keyspace.store_collection(&other, document, Deadline::Clear, None);
                }
            }
            74..80 => self.now = deadline - 4,
            80..84 => self.tend(),
            84..92 if self.has_savepoint => {
                if self.random.one_in(4) {
                    self.keyspace.release()
                } else {
                    self.keyspace.rollback()
                }
                self.has_savepoint = false;
            }
            _ if self.has_savepoint => {}
            84..87 => {
                self.keyspace.savepoint();
                self.has_savepoint = true;
            }
            _ => self.change_for_good(&key),
        }
    }

    /// A change that no savepoint covers.
    fn change_for_good(&mut self, key: &[u8]) {
        let choice = self.random.below(100);
        self.upheavals += u64::from(matches!(choice, 0 | 2..8));
        match choice {
            0 => drop(self.keyspace.clear()),
            1 => self.invalidate(&key[..1]),
            2..4 => self.fill(),
            4..8 => self.keyspace.swap_databases(DatabaseNo(0), DatabaseNo(1)),
            8..35 => self.invalidate(&key[..key.len().min(3)]),
            35..55 => _ = self.keyspace.sweep(self.random.below(self.keys.len())),
            55..70 => _ = self.keyspace.remove_victims(LRU, &mut |_| !self.random.one_in(3)),
            70..80 => {
                self.tick += 60_000 * TICKS_PER_MS;
                self.compressor.pass(
                    &mut self.keyspace,
                    &Pressure { is_short: true, ..Pressure::default() },
                    self.tick,
                );
            }
            _ => {
                for (database, key) in self.keyspace.expired_keys(self.now, 5) {
                    self.keyspace.select(database);
                    self.keyspace.remove_expired(&key, self.now);
                }
            }
        }
    }
}

fn parsed(json: &str) -> Parsed {
    Parsed::new(json.as_bytes()).unwrap()
}

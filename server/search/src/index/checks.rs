//! Checks on an index that do not build it, and so take no index memory.

use super::fields::FieldIndex;
use super::shard::Depth;
use super::shards;
use crate::document::Document;
use crate::schema::Schema;
use larder_base::search_catalog::IndexRecord;
use larder_keyspace::Keyspace;

/// Whether the initial build is complete in every region; with `with_words`, that of the TEXT indexes too. Dirty keys
/// do not count: a query catches up on them, and scans for words that are not indexed.
pub fn is_built(keyspace: &Keyspace, record: &IndexRecord, with_words: bool) -> bool {
    let mut regions = (0..keyspace.regions()).filter_map(|region| shards::find(keyspace, region, record));
    let depth = if with_words { Depth::Words } else { Depth::Keys };
    regions.all(|(_, shard)| shard.is_some_and(|shard| !shard.is_building(depth)))
}

/// Whether an index would accept the document, that is, none of its values is malformed.
pub fn accepts(schema: &Schema, document: Document<'_>) -> bool {
    schema.fields.iter().all(|field| {
        document.values(field).and_then(|it| FieldIndex::new(field).set(0, field, &it, &schema.stop_words)).is_ok()
    })
}

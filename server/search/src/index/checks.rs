//! Questions about an index that are answered without building it, and so without memory.

use super::fields::FieldIndex;
use super::shard::Depth;
use super::shards;
use crate::document::Document;
use crate::schema::Schema;
use larder_base::search_catalog::IndexRecord;
use larder_keyspace::Keyspace;

/// Whether an index lacks only the dirty keys and, unless `with_words` is set, words. A query scans for those.
pub fn is_built(keyspace: &Keyspace, record: &IndexRecord, with_words: bool) -> bool {
    let mut regions = (0..keyspace.regions()).filter_map(|region| shards::find(keyspace, region, record));
    let depth = if with_words { Depth::Words } else { Depth::Keys };
    regions.all(|(_, shard)| shard.is_some_and(|shard| !shard.is_building(depth)))
}

/// Whether a document has no malformed value, for which an index would leave it out.
pub fn accepts(schema: &Schema, document: Document<'_>) -> bool {
    schema.fields.iter().all(|field| {
        document.values(field).and_then(|it| FieldIndex::new(field).set(0, field, &it, &schema.stop_words)).is_ok()
    })
}

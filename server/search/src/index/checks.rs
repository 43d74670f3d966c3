//! Questions about an index that are answered without building it, and so without memory.

use super::fields::FieldIndex;
use super::planning::depth_of;
use super::shards;
use crate::document::Document;
use crate::query::Query;
use crate::schema::Schema;
use larder_base::search_catalog::IndexRecord;
use larder_keyspace::Keyspace;

/// Whether an index, and the fields that a query needs, lack only the dirty keys.
pub fn is_built(keyspace: &Keyspace, record: &IndexRecord, query: Option<&Query>) -> bool {
    let mut regions = (0..keyspace.regions()).filter_map(|region| shards::find(keyspace, region, record));
    regions.all(|(_, shard)| shard.is_some_and(|shard| shard.is_built(depth_of(query))))
}

/// Whether a document has no malformed value, for which an index would leave it out.
pub fn accepts(schema: &Schema, document: Document<'_>) -> bool {
    schema.fields.iter().all(|field| {
        document.values(field).and_then(|it| FieldIndex::new(field).set(0, field, &it, &schema.stop_words)).is_ok()
    })
}

//! FT.DROPINDEX. With DD it scans the partitions in the order of SCAN, and deletes each page's documents. The index is
//! dropped last, so that the command can be repeated after an error.

use super::{RETRY_PAUSE, SearchError, Searches, reply_of};
use crate::batch::{Delivery, Failure};
use bytes::{Bytes, BytesMut};
use larder_base::byte_reader::ByteReader;
use larder_base::ids::{ClientId, PartitionId};
use larder_base::search_catalog::IndexRecord;
use larder_commands::search::documents::{DELETE_DOCUMENT, LIST_DOCUMENTS};
use larder_commands::search::step::{MALFORMED, check_reply, strings_of};
use larder_commands::search::{Access, current_catalog, drop_index};
use larder_engine::CommandError;
use larder_engine::exec::encoded_batch::{CommandOptions, encode_words};
use larder_keyspace::key_map::KeyMap;
use std::sync::Arc;

/// Maximum passes over the keys, and maximum requests to a leader whose catalog is behind.
const TRIES_MAX: usize = 250;
const HELD_UP: CommandError =
    CommandError::text("TRYAGAIN keys are migrating, or writes are paused; the index and some of its documents remain");
const REPLACED: CommandError =
    CommandError::text("TRYAGAIN the index was altered or replaced meanwhile; it remains, with some of its documents");

impl Searches {
    pub(super) async fn drop_index(&self, access: Access<'_>) -> Result<Bytes, SearchError> {
        // Older versions of redis-py send an empty word.
        let option = access.args.get(2).unwrap_or_default();
        let writes = option.eq_ignore_ascii_case(b"dd");
        if access.args.len() > 3 || !writes && !option.is_empty() {
            return Err(CommandError::Syntax.into());
        }
        // An outdated alias would name the wrong index.
        let catalog = current_catalog(access.node).await?;
        let (record, _) = Access { writes, ..access }.resolve(&catalog, &access.args[1])?;
        let mut tries = 1..TRIES_MAX;
        while writes && !self.delete_documents(&access, &record).await? {
            tries.next().ok_or(HELD_UP)?;
            (self.router.env.sleep)(RETRY_PAUSE).await;
        }
        drop_index(access.node, record).await?;
        Ok(Bytes::from_static(b"+OK\r\n"))
    }

    async fn latest_map(&self) -> Result<Arc<KeyMap>, SearchError> {
        self.router.current_key_map().await.map_err(SearchError::Undelivered)?;
        Ok(self.router.routes.key_map())
    }

    /// Makes one pass. Returns false if keys may have moved behind it.
    async fn delete_documents(&self, access: &Access<'_>, record: &IndexRecord) -> Result<bool, SearchError> {
        Box::pin(self.placement.until_repaired()).await.map_err(SearchError::Undelivered)?;
        let first = self.latest_map().await?;
        let (mut id, mut position) = (PartitionId(0), 0);
        while first.is_single || !first.is_moving_back() {
            if self.router.node.clients().pause.holds(true) {
                return Err(HELD_UP.into());
            }
            let page = Box::pin(self.delete_page(access, record, &first, id, position));
            let Some(next) = self.indexer.pacer.run(&self.router.env, page).await? else { break };
            position = next;
            id.0 += u16::from(next == 0);
            if next == 0 && (first.is_single || id.0 >= first.partition_count()) {
                let last = self.latest_map().await?;
                if first.is_single || id.0 >= last.partition_count() {
                    return Ok(last.scan_epoch == first.scan_epoch);
                }
            }
        }
        Ok(false)
    }

    /// Returns the next position, or `None` if the mode has changed.
    async fn delete_page(
        &self,
        access: &Access<'_>,
        record: &IndexRecord,
        map: &KeyMap,
        id: PartitionId,
        position: u64,
    ) -> Result<Option<u64>, SearchError> {
        let (router, database) = (&self.router, record.database);
        let list =
            self.read_step(map, id, database, &LIST_DOCUMENTS, &[&record.id.to_le_bytes(), &position.to_le_bytes()]);
        for _ in 0..TRIES_MAX {
            let Some(reply) = reply_of(router.deliver(&list, router.now()).await)? else { return Ok(None) };
            let strings: Vec<_> = strings_of(&reply)?.collect();
            let [next, type_name, keys @ ..] = &strings[..] else {
                let catalog = router.node.search_catalog();
                catalog.find(database, &record.name).ok_or_else(|| access.unknown_index(&record.name))?;
                catalog.by_id(record.id).ok_or(REPLACED)?;
                (router.env.sleep)(RETRY_PAUSE).await;
                continue;
            };
            if !keys.is_empty() {
                let (mut bytes, options) =
                    (BytesMut::new(), CommandOptions { database, scope: map.scope(), ..Default::default() });
                keys.iter().for_each(|key| encode_words(&mut bytes, &DELETE_DOCUMENT, options, [*key, *type_name]));
                let mut deletions = router.step(id, bytes, ClientId::NONE);
                // The coordinator follows each key that has migrated since.
                (deletions.batch.keyed, deletions.whole) = (true, false);
                match self.coordinator.deliver(&deletions, router.now()).await {
                    Delivery::Applied(all) => (0..all.len()).try_for_each(|at| check_reply(all.get(at)))?,
                    delivery => return reply_of(delivery).map(|_| None),
                }
            }
            return Ok(Some(ByteReader::new(next).u64().ok_or(MALFORMED)?));
        }
        Err(SearchError::Undelivered(Failure::Down))
    }
}

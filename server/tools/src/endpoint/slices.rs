//! Reads a large value of a Larder through a value cursor: in slices, and then as patches.

use super::Endpoint;
use super::model::{Base, Error, Item, Key, Read, Result, Store, Update};
use super::wire::{self, Slice, malformed};
use larder_base::byte_reader::ByteReader;
use larder_commands::cluster::larder::changes::{READ_AND_FOLLOW, READ_ONCE, STRING};
use larder_commands::generic::dump::{outline, payload};
use larder_keyspace::ValueRef;
use larder_keyspace::value_cursors::{self, Patch};

/// Maximum value cursors tried for one value. After that, it is serialized at once, which blocks its partition.
const ATTEMPTS: usize = 3;

impl Endpoint {
    pub(super) async fn read_in_slices(&mut self, key: &Key, follows: bool) -> Result<(Read, Option<Base>)> {
        let keys = std::slice::from_ref(key);
        for _ in 0..ATTEMPTS {
            match self.read(keys).await?.remove(0) {
                Read::Large { .. } => {}
                read => return Ok((read, None)),
            }
            if let Some((item, slices, cursor)) = self.slices(key, follows).await? {
                let view = self.view;
                // Decoding is slow enough to delay other keys, so it runs on another thread.
                let decoding = tokio::task::spawn_blocking(move || {
                    decode(item, &slices, cursor).map(|(item, base)| (view.show(Read::Present(item)), base))
                });
                return decoding.await.map_err(|error| Error::Fatal(error.to_string()))?.ok_or_else(malformed);
            }
        }
        Ok((self.read_items(keys, false).await?.remove(0), None))
    }

    /// The item as of the first slice, all slices, and the cursor after them.
    async fn slices(&mut self, key: &Key, follows: bool) -> Result<Option<(Item, Vec<u8>, u64)>> {
        let first = self.step(key, if follows { READ_AND_FOLLOW } else { READ_ONCE }).await?;
        let Some(Slice { item, mut cursor, mut has_more }) = first else { return Ok(None) };
        let mut slices = item.payload.to_vec();
        while has_more {
            let next = if cursor == 0 { None } else { self.step(key, cursor).await? };
            let Some(next) = next else { return Ok(None) };
            slices.extend_from_slice(&next.item.payload);
            (cursor, has_more) = (next.cursor, next.has_more);
        }
        Ok(Some((item, slices, cursor)))
    }

    pub(super) async fn read_patch(&mut self, key: &Key, cursor: u64) -> Result<Option<Update>> {
        let Some(Slice { item, cursor, has_more }) = self.step(key, cursor).await? else { return Ok(None) };
        let mut reader = ByteReader::new(&item.payload);
        let patch = Patch::read(&mut reader).ok_or_else(malformed)?;
        let payload = item.payload.slice_ref(reader.rest());
        Ok(match self.view.show(Read::Present(Item { payload, ..item })) {
            Read::Present(item) => Some(Update { patch, item, cursor, has_more }),
            _ => None,
        })
    }

    async fn step(&mut self, key: &Key, cursor: u64) -> Result<Option<Slice>> {
        let (identity, slice) = wire::slice_reply(&self.call(&wire::slice_request(key, cursor)).await?)?;
        self.pin.iter().try_for_each(|pin| pin.check(&identity))?;
        Ok(slice)
    }
}

/// Rebuilds an item's DUMP payload from its slices. A list or stream with an open cursor also gets a [`Base`].
fn decode(item: Item, slices: &[u8], cursor: u64) -> Option<(Item, Option<Base>)> {
    let (kind, bytes) = slices.split_first()?;
    let collection = if *kind == STRING { None } else { Some(value_cursors::decode(bytes)?) };
    let value = collection.as_ref().map_or(ValueRef::String(bytes), |collection| collection.value());
    let base = match value {
        _ if cursor == 0 => None,
        ValueRef::List(list) => Some(Base { cursor, length: list.len() as u64, ..Base::default() }),
        ValueRef::Stream(stream) => {
            Some(Base { cursor, length: stream.len() as u64, outline: outline(stream).into(), partial_updates: 0 })
        }
        _ => None,
    };
    Some((Item { payload: payload(value).into(), ..item }, base))
}

//! JSON documents and Bloom filters in payloads, as Redis's modules write them (see `larder_rdb::module`).

use super::payload::{DecodeError, Value};
use larder_base::feature_level::FeatureLevel;
use larder_keyspace::collections::bloom::{Bloom, Layer, Shape};
use larder_rdb::json::{self, JsonError};
use larder_rdb::module::{self, TypeId};
use larder_rdb::{Malformed, Reader, Writer};

/// RESTORE reads documents of versions 0 and 4.
const BINARY_DOCUMENTS: FeatureLevel = FeatureLevel(4);

pub(super) fn write_json(root: larder_json::Value<'_>) -> Writer {
    Writer::module(module::JSON, 3, |writer| writer.module_string(&root.text()))
}

pub(super) fn write_bloom(filter: &Bloom) -> Writer {
    Writer::module(module::BLOOM, 4, |writer| {
        let head = [filter.items(), filter.layers.len() as u64, filter.options.into(), filter.expansion.into()];
        head.into_iter().for_each(|number| writer.module_unsigned(number));
        for Layer { shape, items, bits } in &filter.layers {
            writer.module_unsigned(shape.capacity);
            writer.module_double(shape.error_rate);
            writer.module_unsigned(shape.hashes.into());
            writer.module_double(shape.bits_per_item);
            writer.module_unsigned(8 * shape.bytes as u64);
            writer.module_unsigned(shape.power.into());
            writer.module_string(bits);
            writer.module_unsigned(*items);
        }
    })
}

/// Refuses a value, given with its type byte, that a replica of an earlier version would refuse.
pub(super) fn check_level(value: &[u8], level: FeatureLevel) -> Result<(), DecodeError> {
    let Some(value) = value.strip_prefix(&[module::TYPE]) else { return Ok(()) };
    if level < FeatureLevel::JSON_AND_BLOOM {
        return Err(DecodeError::Type(module::TYPE));
    }
    let id = TypeId(Reader::new(value).length()?);
    match id.version() {
        version @ (0 | 4) if level < BINARY_DOCUMENTS && id.name() == module::JSON => Err(DecodeError::Module(
            format!("version {version} of its type, {}, is read only after `larder upgrade --finish`", module::JSON),
        )),
        _ => Ok(()),
    }
}

/// Reads what follows the type byte.
pub(super) fn read(reader: &mut Reader<'_>) -> Result<Value<'static>, DecodeError> {
    let id = TypeId(reader.length()?);
    if let Some(reason) = id.refusal() {
        return Err(DecodeError::Module(reason));
    }
    Ok(match id.name().as_str() {
        module::JSON => Value::Json(json::read(reader, id.version()).map_err(|error| match error {
            JsonError::Malformed(_) => DecodeError::Malformed,
            JsonError::Limit(limit) => DecodeError::Module(limit.to_string()),
        })?),
        _ => Value::Bloom(read_bloom(reader, id.version())?),
    })
}

fn narrow<T: TryFrom<u64>>(reader: &mut Reader<'_>) -> Result<T, Malformed> {
    reader.module_unsigned()?.try_into().map_err(|_| Malformed)
}

fn read_bloom(reader: &mut Reader<'_>, version: u64) -> Result<Bloom, Malformed> {
    let (_items, count, options) = (reader.module_unsigned()?, reader.module_unsigned()?, narrow(reader)?);
    let expansion = if version >= 4 { narrow(reader)? } else { 2 };
    let layer = |_| {
        let (capacity, error_rate, hashes) = (reader.module_unsigned()?, reader.module_double()?, narrow(reader)?);
        let (bits_per_item, length, power) = (reader.module_double()?, reader.module_unsigned()?, narrow(reader)?);
        let (bits, items) = (reader.module_string()?.into_owned(), reader.module_unsigned()?);
        let shape = Shape { capacity, error_rate, bits_per_item, hashes, bytes: bits.len(), power };
        // With another length, items would have other positions.
        (power > 0 || length == 8 * bits.len() as u64).then_some(Layer { shape, items, bits }).ok_or(Malformed)
    };
    let filter = Bloom { options, expansion, layers: (0..count).map(layer).collect::<Result<_, _>>()? };
    filter.is_valid().then_some(filter).ok_or(Malformed)
}

//! Test helpers for partitions and their groups.

use super::{Partition, Role};
use bytes::{Bytes, BytesMut};
use larder_base::ids::{DatabaseNo, PartitionId};
use larder_engine::exec::encoded_batch;
use larder_engine::exec::encoded_batch::CommandOptions;
use larder_engine::spec::table;
use larder_keyspace::HashSeed;
use larder_protocol::Args;
use std::sync::Arc;

pub(crate) fn partition(role: Role) -> Arc<Partition> {
    Arc::new(Partition::new(PartitionId(0), HashSeed([1; 16]), role))
}

pub(crate) fn encode(command: &[&str]) -> Bytes {
    encode_in(DatabaseNo::FIRST, command)
}

pub(crate) fn encode_in(database: DatabaseNo, command: &[&str]) -> Bytes {
    let mut buffer = Vec::new();
    let mut ranges = Vec::new();
    for argument in command {
        ranges.push((buffer.len() as u32, (buffer.len() + argument.len()) as u32));
        buffer.extend_from_slice(argument.as_bytes());
    }
    let spec = table::all().find(|spec| spec.name == command[0]).expect("a command");
    let spec = table::subcommands(spec).find(|sub| sub.name == command[1]).unwrap_or(spec);
    let mut out = BytesMut::new();
    let options = CommandOptions { database, ..CommandOptions::default() };
    encoded_batch::encode(&mut out, spec, options, Args::new(&buffer, &ranges));
    out.freeze()
}

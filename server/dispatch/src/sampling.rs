//! Samples commands for the learner of affinity rules.

use crate::router::Router;
use larder_engine::exec::encoded_batch::BatchReader;
use larder_engine::spec::key_positions::{can_find_keys, key_positions};
use larder_engine::{CommandSpec, Family};
use larder_protocol::{Args, hash_tag};
use larder_telemetry::operations::Operation;

/// Whether a transaction with this command may justify an affinity group. Transactions on strings only are ordinary
/// cache traffic, and do not.
pub fn may_need_group(spec: &CommandSpec) -> bool {
    spec.runs_scripts || is_for_collections(spec)
}

fn is_for_collections(spec: &CommandSpec) -> bool {
    matches!(spec.family, Family::Hash | Family::List | Family::Set | Family::SortedSet | Family::Stream | Family::Geo)
}

/// Adds the keys that a command declares.
pub fn describe(operation: &mut Operation, spec: &CommandSpec, args: Args<'_>) {
    operation.is_script |= spec.runs_scripts;
    if spec.family != Family::PubSub && can_find_keys(spec.keys, args) {
        let mut keys = key_positions(spec.keys, args).filter_map(|at| args.get(at));
        keys.all(|key| operation.push(hash_tag(key), is_for_collections(spec)));
    }
}

/// Offers a distributed transaction to the learner. `others` has the keys that it used without declaring them.
pub(crate) fn sample_distributed<'a>(router: &Router, batch: &[u8], others: impl Iterator<Item = &'a [u8]>) {
    let mut reader = BatchReader::new(batch);
    if !std::iter::from_fn(|| Some(reader.next_command().ok()??.spec)).any(may_need_group) {
        return;
    }
    router.stats.operations.distributed.offer((router.env.boot_ns)(), || {
        let (mut operation, mut reader) = (Operation { weight: 1, ..Operation::default() }, BatchReader::new(batch));
        while let Ok(Some(command)) = reader.next_command() {
            describe(&mut operation, command.spec, command.args);
        }
        others.map(hash_tag).all(|tag| operation.keys.iter().any(|(key, _)| key == tag) || operation.push(tag, false));
        operation
    });
}

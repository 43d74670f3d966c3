//! memcached's `flush_all`. It is admitted and counted as FLUSHDB, and removes only cached strings.

use super::runner::Runner;
use larder_base::clock::UnixMs;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::PartitionId;
use larder_dispatch::cache::{Sender, StepFailure};
use larder_dispatch::rejection::Rejection;
use larder_protocol::ReplyBuffer;

/// A greater delay is a Unix time.
const RELATIVE_SECONDS_MAX: u64 = 30 * 24 * 3600;

/// Runs a FLUSHDB that stands for a `flush_all` with this expiry time. `None` if it has to run as it is.
pub(super) async fn run(runner: &mut Runner, exptime: u64, out: &mut ReplyBuffer) -> Option<Result<(), Rejection>> {
    let dispatcher = &runner.dispatcher;
    if dispatcher.node.level() < FeatureLevel::STRING_FLUSHES {
        let refusal = "ERR flush_all takes a delay once the upgrade is finished (larder upgrade --finish)";
        return (exptime > 0).then(|| out.error(refusal)).map(Ok);
    }
    runner.recorder.stop();
    (0..runner.cached.map.partition_count()).for_each(|id| runner.written.mark(PartitionId(id)));
    let sender = Sender { options: runner.options(), client: runner.client_id };
    match dispatcher.cache.flush_all(sender, due_ms(exptime, dispatcher.env.unix_ms())).await {
        Ok(()) => out.ok(),
        Err(StepFailure::Refused(reply)) => out.raw(&reply),
        Err(StepFailure::Failed(failure)) => return Some(Err(dispatcher.router.rejection(failure, 0))),
    }
    Some(Ok(()))
}

fn due_ms(exptime: u64, now_ms: UnixMs) -> Option<UnixMs> {
    let start_ms = if exptime > RELATIVE_SECONDS_MAX { 0 } else { now_ms };
    (exptime > 0).then(|| start_ms + exptime.min(u32::MAX.into()) * 1000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_delay_is_a_unix_time() {
        let exptimes = [0, 5, RELATIVE_SECONDS_MAX + 1];
        assert_eq!(exptimes.map(|exptime| due_ms(exptime, 7)), [None, Some(5007), Some(2_592_001_000)]);
    }
}

//! Limits clients so that they leave enough file descriptors to peers, the metadata group and the listeners. Each
//! connection takes one.

use larder_config::Settings;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Descriptors that clients cannot have: for links and handshakes of peers, the HTTP port, operators, the metadata
/// file, and the event queues of the cores.
const RESERVED: u64 = 448;
/// Enough for the highest `maxclients` that can be set.
const WANTED_MAX: u64 = 1_000_000 + RESERVED;
/// Lower bound of `maxclients`, however few descriptors there are.
const CLIENTS_MIN: u64 = 1;

/// Raises the soft limit to what the highest `maxclients` needs. Where that is not possible, lowers `maxclients` to
/// what the limit allows, as Redis does, and has CONFIG SET refuse more.
pub(super) fn raise_limit(settings: &Settings) {
    let limit = getrlimit(Resource::Nofile);
    let mut current = limit.current.unwrap_or(u64::MAX);
    let raised = WANTED_MAX.min(limit.maximum.unwrap_or(u64::MAX));
    if current < raised {
        match setrlimit(Resource::Nofile, Rlimit { current: Some(raised), ..limit }) {
            Ok(()) => current = raised,
            Err(error) => larder_base::debug!(%error, "the limit of open files stays as it is"),
        }
    }
    let maxclients = clients(current);
    settings.limit_clients(maxclients);
    let wanted = settings.live().maxclients();
    if maxclients < wanted {
        tracing::warn!(open_files = current, wanted, maxclients, "maxclients was lowered: ulimit -n is too low for it");
        if let Err(error) = settings.set(&[("maxclients".into(), maxclients.to_string())]) {
            tracing::warn!(%error, "maxclients stays as it is");
        }
    }
}

/// The number of clients that a descriptor limit allows: at least half of the limit.
fn clients(descriptors: u64) -> u64 {
    descriptors.saturating_sub(RESERVED).max(descriptors / 2).max(CLIENTS_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptors_are_reserved_for_the_node() {
        assert_eq!(clients(10_448), 10_000);
        assert_eq!(clients(1024), 576);
        assert_eq!(clients(256), 128);
        assert_eq!(clients(1), 1);
    }
}

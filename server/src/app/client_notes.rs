//! What status says about a node's clients: what the end of an upgrade changes for them, and a replica port that they
//! lack.

use super::node::Node;
use larder_base::feature_level::FeatureLevel;
use larder_base::users::DEFAULT;
use larder_config::{Settings, setting};
use larder_engine::services::access;
use std::sync::atomic::Ordering;

const DISCOVERY: &str = "when the upgrade is finished, the client port refuses CLUSTER SLOTS, SHARDS, NODES and INFO, which \
                         clients use here: give them the cluster port, or set cluster-discovery yes";
const ROLES: &str = "when the upgrade is finished, nodes with a sentinel-port report role:slave unless they are the named \
                     master: if standalone clients check the role, CONFIG SET sentinel-replica-role master";
const FLUSHES: &str = "when the upgrade is finished, a port that is shown as a replica refuses FLUSHALL and FLUSHDB: send \
                       them to the masters";
const FAILED_SAVES: &str = "when the upgrade is finished, stop-writes-on-bgsave-error yes takes effect: writes get MISCONF \
                            while checkpoints fail";
const LONG_COMMANDS: &str =
    "when the upgrade is finished, client-query-buffer-limit takes effect: longer commands fail";
const PLAINTEXT: &str = "when the upgrade is finished, a node with port 0 and a tls-port refuses plaintext from its own \
                         machine, too: give those clients TLS, or set port and tls-required yes";
const DASHBOARD: &str = "when the upgrade is finished, the dashboard and /status.json need a login, or else http-token";
const JOINING: &str = "when the upgrade is finished, no node can join, since the user default lacks some rights: give all \
                       nodes a cluster secret";
const NO_REPLICAS: &str = "cluster clients connect, but not every node has a replica port, so a node's stop moves slots to \
                           other masters, and leaves Redisson's local caches stale: set replica-port";

pub(super) fn of(node: &Node) -> Vec<String> {
    let has_peers = !node.cluster.state().is_alone(node.cluster.no());
    let mut notes = notes(&node.settings, node.clients.has_shown_slots.load(Ordering::Relaxed), has_peers);
    if node.settings.awaits_level(FeatureLevel::GUARDED_PORTS) {
        let needs_login = access::wants_login(node) && node.settings.text(setting!("http-token")).is_none();
        notes.extend(needs_login.then(|| DASHBOARD.to_owned()));
        notes.extend(node.settings.is_tls_only().then(|| PLAINTEXT.to_owned()));
        let is_limited = access::named(node, DEFAULT).is_some_and(|user| user.is_on && !user.is_unlimited());
        notes.extend((is_limited && has_peers && !node.cluster.peers().has_secret()).then(|| JOINING.to_owned()));
    }
    notes
}

fn notes(settings: &Settings, has_cluster_clients: bool, has_peers: bool) -> Vec<String> {
    let level = settings.live().level();
    let will_change = |name| level < FeatureLevel::STANDALONE_CLIENT_PORT && !settings.is_given(name);
    let [has_sentinel_port, has_replica_port] =
        [setting!("sentinel-port"), setting!("replica-port")].map(|name| settings.number(name) != 0);
    let lacks_replica_port = !has_replica_port && !settings.is_given(setting!("replica-port"));
    let is_pending = |name| level < FeatureLevel::SAFETY_SETTINGS && settings.is_given(name);
    let stop_writes = setting!("stop-writes-on-bgsave-error");
    let all = [
        (DISCOVERY, has_cluster_clients && will_change(setting!("cluster-discovery"))),
        (ROLES, has_sentinel_port && will_change(setting!("sentinel-replica-role"))),
        (FLUSHES, has_replica_port && level < FeatureLevel::READ_ONLY_REPLICAS),
        (FAILED_SAVES, is_pending(stop_writes) && settings.get(stop_writes) == "yes"),
        (LONG_COMMANDS, is_pending(setting!("client-query-buffer-limit"))),
        (NO_REPLICAS, has_cluster_clients && has_peers && lacks_replica_port),
    ];
    all.into_iter().filter(|(_, applies)| *applies).map(|(text, _)| text.to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_named_until_they_change_and_values_that_are_set_stay() {
        let ports = [("sentinel-port", "1"), ("replica-port", "2")];
        let set = [ports[0], ("replica-port", "0"), ("cluster-discovery", "yes"), ("sentinel-replica-role", "master")];
        let ignored = [set[1], set[2], ("stop-writes-on-bgsave-error", "yes"), ("client-query-buffer-limit", "2mb")];
        for (flags, before, after, values) in [
            (&[][..], &[DISCOVERY, NO_REPLICAS][..], &[NO_REPLICAS][..], ["sentinel", "master"]),
            (&ports, &[DISCOVERY, ROLES, FLUSHES], &[], ["sentinel", "slave"]),
            (&set, &[], &[], ["yes", "master"]),
            (&ignored, &[FAILED_SAVES, LONG_COMMANDS], &[], ["yes", "master"]),
        ] {
            let flags: Vec<_> = flags.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
            let settings = Settings::load(None, &flags).unwrap();
            let in_force =
                || [setting!("cluster-discovery"), setting!("sentinel-replica-role")].map(|it| settings.get(it));
            settings.adopt_level(FeatureLevel::FIFTH);
            assert_eq!(notes(&settings, true, true), before);
            assert_eq!(in_force(), ["yes", "master"]);
            settings.adopt_level(FeatureLevel::NEWEST);
            assert_eq!(notes(&settings, true, true), after);
            assert_eq!(in_force(), values);
            assert!(notes(&settings, false, true).is_empty() && notes(&settings, true, false).is_empty());
        }
    }
}

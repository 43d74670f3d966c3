//! Descriptions of nodes as masters, replicas and Sentinels, with the fields of Redis Sentinel in its order.

use larder_base::clock;
use larder_base::topology::HostPort;
use larder_engine::client::PortKind;
use larder_engine::sentinel::{DOWN_AFTER_MS, HANDOFF_MS_MAX, Instance, View};
use larder_protocol::ReplyBuffer;
use std::fmt::Display;

type Field<'a> = (&'a str, &'a dyn Display);

pub(super) fn master(view: &View, node: &Instance, name: &[u8], port: PortKind, reply: &mut ReplyBuffer) {
    let fields: [Field<'_>; 9] = [
        ("info-refresh", &age_ms(node.heard_boot_ms)),
        ("role-reported", &"master"),
        ("role-reported-time", &age_ms(view.switched_boot_ms)),
        ("config-epoch", &view.epoch),
        ("num-slaves", &view.replicas().count()),
        ("num-other-sentinels", &view.sentinels(port).count()),
        ("quorum", &view.quorum),
        ("failover-timeout", &HANDOFF_MS_MAX),
        ("parallel-syncs", &1),
    ];
    describe(node, name, &node.client, "master", &fields, reply);
}

pub(super) fn replica(view: &View, node: &Instance, master: &Instance, reply: &mut ReplyBuffer) {
    let fields: [Field<'_>; 10] = [
        ("info-refresh", &age_ms(node.heard_boot_ms)),
        ("role-reported", &"slave"),
        ("role-reported-time", &age_ms(view.switched_boot_ms)),
        ("master-link-down-time", &if node.is_down { age_ms(node.heard_boot_ms) } else { 0 }),
        ("master-link-status", &if node.is_down { "err" } else { "ok" }),
        ("master-host", &master.client.host),
        ("master-port", &master.client.port),
        ("slave-priority", &100),
        // As in ROLE: partitions have offsets, nodes do not.
        ("slave-repl-offset", &0),
        ("replica-announced", &1),
    ];
    // Some clients only look for `s_down`, and others only for `disconnected`.
    let flags = if node.is_down || node.is_leaving { "s_down,slave,disconnected" } else { "slave" };
    describe(node, node.client.to_string().as_bytes(), &node.client, flags, &fields, reply);
}

pub(super) fn sentinel(node: &Instance, address: &HostPort, reply: &mut ReplyBuffer) {
    let fields: [Field<'_>; 3] =
        [("last-hello-message", &age_ms(node.heard_boot_ms)), ("voted-leader", &"?"), ("voted-leader-epoch", &0)];
    let flags = if node.is_down { "s_down,sentinel,disconnected" } else { "sentinel" };
    describe(node, node.id.to_string().as_bytes(), address, flags, &fields, reply);
}

/// Writes the fields that all kinds of instances have, and then `more`. All values are strings.
fn describe(node: &Instance, name: &[u8], at: &HostPort, flags: &str, more: &[Field<'_>], reply: &mut ReplyBuffer) {
    let silent_ms = age_ms(node.heard_boot_ms);
    let common: [Field<'_>; 10] = [
        ("ip", &at.host),
        ("port", &at.port),
        ("runid", &node.id),
        ("flags", &flags),
        ("link-pending-commands", &0),
        ("link-refcount", &1),
        ("last-ping-sent", &0),
        ("last-ok-ping-reply", &silent_ms),
        ("last-ping-reply", &silent_ms),
        ("down-after-milliseconds", &DOWN_AFTER_MS),
    ];
    reply.map_header(1 + common.len() + more.len());
    reply.bulk(b"name");
    reply.bulk(name);
    for (field, value) in common.iter().chain(more) {
        reply.bulk(field.as_bytes());
        reply.bulk(value.to_string().as_bytes());
    }
}

fn age_ms(boot_ms: u64) -> u64 {
    clock::boot_ms().saturating_sub(boot_ms)
}

//! The commands that behave differently on the Sentinel port, whose clients may have given no password.

use super::configured_names;
use larder_base::clock;
use larder_base::ids::DatabaseNo;
use larder_config::{Rotation, Secret, setting};
use larder_engine::CommandError;
use larder_engine::acl::user::{DEFAULT, digest};
use larder_engine::acl::{Call, User};
use larder_engine::bus::message::Topic;
use larder_engine::client::{Client, PortKind};
use larder_engine::node::{ConnectionContext, NodePort};
use larder_engine::scripts::vm::REDIS_VERSION;
use larder_engine::sentinel::{NAME_BYTES_MAX, SUBSCRIPTIONS_MAX};
use larder_engine::services::access;
use larder_engine::spec::lookup::Lookup;
use larder_protocol::{Args, ReplyBuffer};
use std::fmt::Write;

/// Whether credentials open the Sentinel port. `default` has the password `sentinel-password` there, or none. Other
/// users have their usual passwords, and must be allowed to ask for the master.
pub(crate) fn accepts(node: &dyn NodePort, user: &[u8], password: &[u8]) -> bool {
    if user == DEFAULT {
        let wanted = node.settings().text(setting!("sentinel-password")).map(|text| digest(text.as_bytes()));
        return User::first(wanted.as_deref()).accepts(password)
            || Rotation::of(node.settings()).still_accepts(Secret::SentinelPassword, password);
    }
    let Some(Some(user)) = access::authenticate(node, user, password) else { return false };
    let args = Args::new(b"sentinelget-master-addr-by-name", &[(0, 8), (8, 31), (31, 31)]);
    let call = |entry| Call { entry, args, database: DatabaseNo::FIRST };
    Lookup::global().find(args).is_ok_and(|entry| user.check(&call(entry)).is_ok())
}

/// Subscribes a client to this node's Sentinel events. Only its own inbox records the subscription, so it never
/// receives what applications publish.
pub(crate) fn subscribe(client: &Client, topic: Topic, name: &[u8]) {
    client.open_inbox().add(topic, &bytes::Bytes::copy_from_slice(name));
}

/// Checks that a client may have these subscriptions in addition to its present ones.
pub(crate) fn check_subscriptions(client: &Client, names: Args<'_>) -> Result<(), CommandError> {
    let present: usize = client.inbox().map_or(0, |inbox| inbox.counts().iter().sum());
    if present + names.len() > SUBSCRIPTIONS_MAX || names.iter().any(|name| name.len() > NAME_BYTES_MAX) {
        let limits = format!("{SUBSCRIPTIONS_MAX} subscriptions of {NAME_BYTES_MAX} bytes each");
        return Err(CommandError::repeating(&[b"ERR the Sentinel port allows at most ", limits.as_bytes()]));
    }
    Ok(())
}

/// Answers ROLE.
pub(crate) fn role(context: &ConnectionContext<'_>, reply: &mut ReplyBuffer) {
    let names = configured_names(context);
    reply.array_header(2);
    reply.bulk(b"sentinel");
    reply.array_header(names.len());
    names.iter().for_each(|name| reply.bulk(name.as_bytes()));
}

/// The text of INFO, with the sections that are `wanted`. It says nothing about the data, the clients or the machine.
pub(crate) fn info(context: &ConnectionContext<'_>, wanted: &dyn Fn(&str) -> bool) -> String {
    let mut sections = Vec::new();
    if wanted("server") {
        let facts = context.node.facts();
        let uptime = clock::boot_ns().saturating_sub(facts.started_boot_ns) / 1_000_000_000;
        sections.push(format!(
            "# Server\r\nredis_version:{REDIS_VERSION}\r\nredis_mode:sentinel\r\nrun_id:{}\r\ntcp_port:{}\r\n\
             uptime_in_seconds:{uptime}\r\n",
            facts.run_id,
            context.node.settings().number(setting!("sentinel-port")),
        ));
    }
    if wanted("sentinel") {
        let view = context.node.clients().sentinel.view();
        let names = configured_names(context);
        let masters: Vec<_> =
            view.master().into_iter().flat_map(|node| names.iter().map(move |name| (name, node))).collect();
        let mut text = format!("# Sentinel\r\nsentinel_masters:{}\r\nsentinel_tilt:0\r\n", masters.len());
        let (replicas, sentinels) = (view.replicas().count(), 1 + view.sentinels(PortKind::Sentinel).count());
        for (number, (name, node)) in masters.into_iter().enumerate() {
            let address = node.client.unbracketed();
            let _ = write!(
                text,
                "master{number}:name={name},status=ok,address={address},slaves={replicas},sentinels={sentinels}\r\n"
            );
        }
        sections.push(text);
    }
    sections.join("\r\n")
}

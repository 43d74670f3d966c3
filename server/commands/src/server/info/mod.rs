//! INFO: <https://redis.io/docs/latest/commands/info/>
//!
//! Sections and fields have Redis's names. A field whose value Larder does not have is left out: tools cope with that,
//! and an invented value would mislead.

mod sections;

use super::{SERVER, sentinel};
use crate::connection::arguments::is;
use crate::tips;
use futures::FutureExt;
use futures::future::ready;
use larder_engine::client::PortKind;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::spec::InScripts;
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Flags, ReplyBuffer};
use sections::Section;

pub static INFO: CommandSpec = CommandSpec {
    name: "info",
    flags: Flags::LOADING.union(Flags::STALE),
    usage: "[section ...]",
    summary: "Get stats about this node and its cluster.",
    differs: "Fields that do not apply are left out. `redis_mode`, `cluster_enabled` and `keyspace` depend on the port: the client port counts the keys of the whole cluster, the cluster port those of the slots that the node leads.",
    categories: &["@dangerous"],
    tips: Some(&[tips::VARIES, tips::ALL_SHARDS, tips::SPECIAL]),
    in_scripts: InScripts::AsOnConnection,
    handler: Handler::Connection(&OnConnection(info)),
    ..SERVER
};

fn info(context: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let asked = args.from(1);
    let any = |word: &str| asked.iter().any(|section| is(section, word));
    let all = any("all") || any("everything");
    let default = asked.is_empty() || any("default");
    if context.session.port == PortKind::Sentinel {
        reply.verbatim(sentinel::port::info(context, &|name| all || default || any(name)).as_bytes());
        return Ok(Flow::Done);
    }
    let mut out = String::with_capacity(4096);
    let mut with_keyspace = false;
    for Section { name, on_request, write } in sections::SECTIONS {
        if !(all || (default && !on_request) || any(name)) {
            continue;
        }
        if !out.is_empty() {
            out.push_str("\r\n");
        }
        // The heading of `cpu` is in capitals.
        let heading = match *name {
            "cpu" => "CPU".to_string(),
            name => name[..1].to_ascii_uppercase() + &name[1..],
        };
        out.push_str(&format!("# {heading}\r\n"));
        write(context, &mut out);
        with_keyspace |= *name == sections::KEYSPACE;
    }
    if !with_keyspace {
        reply.verbatim(out.as_bytes());
        return Ok(Flow::Done);
    }
    let mut stats = match &context.session.in_script {
        Some(noted) => ready(noted.keyspace.clone()).boxed(),
        None => context.node.keyspace_of(context.session.port),
    };
    let finish = |mut out: String, stats: &_, reply: &mut ReplyBuffer| {
        sections::keyspace(stats, &mut out);
        reply.verbatim(out.as_bytes());
    };
    if let Some(stats) = (&mut stats).now_or_never() {
        finish(out, &stats, reply);
        return Ok(Flow::Done);
    }
    let mut reply = ReplyBuffer::new(reply.version());
    let later = stats.map(move |stats| {
        finish(out, &stats, &mut reply);
        reply.take()
    });
    Ok(Flow::Wait(later.boxed()))
}

#[cfg(test)]
mod tests {
    use crate::stub_node::StubNode;
    use larder_engine::client::PortKind;

    #[test]
    fn sections_are_chosen_and_fields_are_redis_fields() {
        let node = StubNode::new();
        let mut session = node.connect(PortKind::Client);
        let info = node.run(&mut session, "INFO");
        for part in [
            "# Server\r\nredis_version:8.8.0\r\n",
            "larder_version:",
            "redis_mode:standalone\r\n",
            "# Clients\r\nconnected_clients:1\r\n",
            "used_memory:2048\r\n",
            "used_memory_human:2.00K\r\n",
            "maxmemory_policy:noeviction\r\n",
            "loading:0\r\n",
            "role:master\r\n",
            "# CPU\r\n",
            "cluster_enabled:0\r\n",
            "# Keyspace\r\ndb0:keys=3,expires=1,avg_ttl=500,subexpiry=0\r\n",
        ] {
            assert!(info.contains(part), "{part} is missing in {info}");
        }
        assert!(!info.contains("# Commandstats"));
        let get = larder_engine::spec::table::named().iter().position(|(name, _)| name == "get").unwrap();
        let get = node.stats.command(get);
        for (counter, value) in
            [(&get.calls, 4), (&get.microseconds, 6), (&get.rejected_calls, 1), (&get.failed_calls, 2)]
        {
            counter.add(value);
        }
        node.stats.error("ERR one");
        node.stats.error("ERR two");
        let all = node.run(&mut session, "INFO all");
        let line = "cmdstat_get:calls=4,usec=6,usec_per_call=1.50,rejected_calls=1,failed_calls=2\r\n";
        assert!(all.contains(line) && all.contains("errorstat_ERR:count=2\r\n"), "{all}");
        let two = node.run(&mut session, "info KEYSPACE replication");
        assert_eq!(two.matches("# ").count(), 2, "{two}");
        assert_eq!(node.run(&mut session, "INFO nonsense"), "$0\r\n\r\n");
        let mut session = node.connect(PortKind::Cluster);
        let server = node.run(&mut session, "INFO server cluster");
        assert!(server.contains("redis_mode:cluster") && server.contains("cluster_enabled:1"));
    }
}

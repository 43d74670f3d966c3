//! A connection as CLIENT LIST and ACL LOG describe it.

use crate::acl::user::DEFAULT;
use crate::client::Client;
use crate::client::client_memory::ClientMemoryKind;
use crate::client::inbox::Inbox;
use crate::node::Clients;
use crate::tracking::Mode;
use larder_base::clock;
use std::sync::atomic::Ordering::Relaxed;

/// The line of a client, as CLIENT INFO has it.
pub fn describe(clients: &Clients, client: &Client) -> String {
    let mut line = String::new();
    write_line(&mut line, clients, client);
    line.truncate(line.trim_end().len());
    line
}

/// The letters in the field `flags`.
pub fn flags(clients: &Clients, client: &Client) -> String {
    let tracked = clients.tracking.options(client);
    let by_prefix = tracked.as_ref().is_some_and(|(options, _)| matches!(options.mode, Mode::Prefixes(_)));
    let mut flags = String::new();
    for (set, flag) in [
        (client.is_subscribed(), 'P'),
        (client.multi.load(Relaxed) > 0, 'x'),
        (client.is_blocked(), 'b'),
        (client.address.is_unix(), 'U'),
        (client.readonly.load(Relaxed), 'r'),
        (client.no_evict.load(Relaxed), 'e'),
        (client.no_touch.load(Relaxed), 'T'),
        (client.is_killed(), 'A'),
        (clients.monitors.has(client), 'O'),
        (tracked.is_some(), 't'),
        (tracked.as_ref().is_some_and(|(_, is_broken)| *is_broken), 'R'),
        (by_prefix, 'B'),
    ] {
        if set {
            flags.push(flag);
        }
    }
    if flags.is_empty() {
        flags.push('N');
    }
    flags
}

/// Redis's line for one client. Parsers expect every field; what Larder does not have (descriptors by number, buffers
/// apart from input and output) is -1 or 0.
pub fn write_line(out: &mut String, clients: &Clients, client: &Client) {
    use std::fmt::Write;
    let tracked = clients.tracking.options(client);
    let redirect = tracked.as_ref().map_or(-1, |(options, _)| options.redirect.unwrap_or(0) as i64);
    let now_boot_ms = clock::boot_ms();
    let labels = client.labels.lock().clone();
    let multi = client.multi.load(Relaxed);
    let flags = flags(clients, client);
    let [query, queued] = [ClientMemoryKind::Query, ClientMemoryKind::Queued].map(|holding| client.memory.get(holding));
    let (output, messages) = (client.waiting_bytes(), client.inbox().map_or(0, Inbox::len));
    let [channels, patterns, shard_channels] = client.inbox().map_or([0; 3], Inbox::counts);
    let _ = writeln!(
        out,
        "id={} addr={} laddr={} fd=-1 name={} age={} idle={} flags={flags} db={} sub={channels} psub={patterns} ssub={shard_channels} multi={} watch={} \
         qbuf={query} qbuf-free=0 argv-mem=0 multi-mem={queued} rbs=0 rbp=0 obl=0 oll={} omem={output} tot-mem={} \
         events={} cmd={} user={} redir={redirect} resp={} lib-name={} lib-ver={}{}",
        clients.number_of(client.id),
        client.address,
        client.local_address,
        String::from_utf8_lossy(&labels.name),
        client.age_ms(now_boot_ms) / 1000,
        client.idle_ms(now_boot_ms) / 1000,
        client.database.load(Relaxed),
        multi as i64 - 1,
        client.watching.load(Relaxed),
        client.memory.reply_chunks() + messages as u64,
        query + queued + output + size_of::<Client>() as u64,
        if output > 0 { "rw" } else { "r" },
        if labels.last_command.is_empty() { "NULL" } else { labels.last_command },
        String::from_utf8_lossy(client.user().as_ref().map_or(DEFAULT, |user| &user.name)),
        client.resp.load(Relaxed),
        String::from_utf8_lossy(&labels.library_name),
        String::from_utf8_lossy(&labels.library_version),
        // Only Valkey has this field, and a parser for Redis may refuse it.
        if labels.follows_redirects { " capa=r" } else { "" },
    );
}

//! LARDER TOP: hot keys, big keys and stats by prefix, as a table, as JSON and for the dashboard.

use super::LARDER_ROW;
use super::affinity::RuleList;
use crate::connection::arguments::is;
use crate::server::slow_commands::{self, SlowCommand};
use crate::tips;
use bytes::Bytes;
use larder_config::setting;
use larder_engine::bus::request::PeerRequest;
use larder_engine::client::PortKind;
use larder_engine::flow::Flow;
use larder_engine::node::session::Session;
use larder_engine::node::{ConnectionContext, NodePort, OnConnection};
use larder_engine::services::exchange::{answer, answer_with, ask};
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, ReplyBuffer};
use larder_telemetry::{BigSlot, KeyName, KeyReport, PrefixStats};
use serde::Serialize;
use std::fmt::{self, Write};

pub(super) static TOP: CommandSpec = CommandSpec {
    name: "top",
    arity: Arity::AtLeast(2),
    since: "0.2.0",
    usage: "[JSON]",
    summary: "Show the keys that are used most and the keys and slots that take most memory, and keys, memory, lookups and evictions by prefix. On the client port, of all nodes.",
    complexity: "O(N), N nodes",
    tips: Some(&[tips::VARIES]),
    handler: Handler::Connection(&OnConnection(show)),
    ..LARDER_ROW
};

/// Most keys of each kind, and most prefixes, that are shown.
const KEYS_SHOWN: usize = 10;
const PREFIXES_SHOWN: usize = 20;
/// Most slow commands on the dashboard.
const SLOW_SHOWN: usize = 10;

/// The report of all nodes that answer, as the dashboard has it. Without `names_keys` it has only the slots.
pub async fn of_all_nodes(node: &dyn NodePort, names_keys: bool, affinity: RuleList) -> String {
    let others = node.ask_other_nodes(&PeerRequest::GetTopKeys);
    let mut replies = vec![answer(node, PeerRequest::GetTopKeys)];
    if let Some(others) = others {
        replies.extend(others.await);
    }
    let (report, partitions) = (sum(&replies), Some(node.topology().partitions()));
    let page = if names_keys {
        Page { affinity, top: Top::new(report, partitions), slow: slow_commands::latest(node, SLOW_SHOWN).await }
    } else {
        let KeyReport { slots, sizes_age_seconds, counted, .. } = report;
        Page {
            affinity,
            top: Top::new(KeyReport { slots, sizes_age_seconds, counted, ..KeyReport::default() }, partitions),
            slow: Vec::new(),
        }
    };
    serde_json::to_string(&page).unwrap_or_default()
}

/// What the dashboard shows of keys.
#[derive(Debug, Serialize)]
struct Page {
    #[serde(flatten)]
    top: Top,
    slow: Vec<SlowCommand>,
    affinity: RuleList,
}

fn sum(replies: &[Bytes]) -> KeyReport {
    let mut sum = KeyReport::default();
    replies.iter().filter_map(|reply| serde_json::from_slice(reply).ok()).for_each(|report| sum.add(report));
    sum
}

fn show(context: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let json = match (args.len(), args.get(2)) {
        (2, _) => false,
        (3, Some(word)) if is(word, "JSON") => true,
        _ => return Err(CommandError::Syntax),
    };
    let sees = permission_filter(context.session, context.node.settings().get(setting!("key-prefix-delimiter")));
    let partitions = (context.session.port == PortKind::Client).then(|| context.node.topology().partitions());
    let replies = ask(context, PeerRequest::GetTopKeys);
    Ok(answer_with(replies, reply, move |replies, out| {
        let mut report = sum(&replies);
        sees(&mut report);
        let top = Top::new(report, partitions);
        match json {
            true => out.bulk(&serde_json::to_vec(&top).unwrap_or_default()),
            false => out.verbatim(top.to_string().as_bytes()),
        }
    }))
}

/// Returns a filter that removes from a report what the connection's user may not read.
fn permission_filter(session: &Session, delimiter: String) -> impl Fn(&mut KeyReport) + Send + 'static {
    let user = session.user().filter(|_| session.is_limited).cloned();
    move |report| {
        let Some(user) = &user else { return };
        let reads = |name: &KeyName| name.is_whole() && user.reads_key(name.database, &name.key);
        report.hot.retain(|key| reads(&key.name));
        report.big.retain(|key| reads(&key.name));
        let (mut rest, mut seen) = (PrefixStats::default(), Vec::new());
        for (name, stats) in std::mem::take(&mut report.prefixes) {
            match user.reads_prefix(&[&name, delimiter.as_bytes()].concat()) {
                // How well a value compresses says something about the values that the dictionary is from.
                true => seen.push((name, PrefixStats { saved_bytes: 0, ..stats })),
                false => rest += stats,
            }
        }
        report.prefixes = seen;
        report.rest += rest;
        (report.rest.saved_bytes, report.without.saved_bytes) = (0, 0);
    }
}

/// The report as it is shown, with key names escaped as text.
#[derive(Debug, Serialize)]
struct Top {
    hot: Vec<HotKeyRow>,
    big: Vec<BigKeyRow>,
    slots: Vec<BigSlot>,
    prefixes: Vec<Prefix>,
    /// The age of the memory and key counts.
    sizes_age_seconds: Option<u64>,
    /// Whether those counts cover each partition exactly once. False while a node is unreachable, or has not yet
    /// scanned a partition that it newly leads.
    sizes_complete: bool,
}

#[derive(Debug, Serialize)]
struct HotKeyRow {
    key: String,
    database: u16,
    per_second: f64,
}

#[derive(Debug, Serialize)]
struct BigKeyRow {
    key: String,
    database: u16,
    #[serde(rename = "type")]
    kind: String,
    elements: u64,
    bytes: u64,
}

#[derive(Debug, Serialize)]
struct Prefix {
    /// `prefix`, `none` for keys without one, or `others`.
    kind: &'static str,
    prefix: String,
    #[serde(flatten)]
    stats: PrefixStats,
}

impl Top {
    /// `partitions` is the number of partitions that a cluster-wide report must cover.
    fn new(mut report: KeyReport, partitions: Option<u16>) -> Self {
        report.shorten(KEYS_SHOWN, PREFIXES_SHOWN);
        let hot = report.hot.iter().map(|key| HotKeyRow {
            key: shown(&key.name),
            database: key.name.database,
            per_second: (key.per_second * 100.0).round() / 100.0,
        });
        let big = report.big.into_iter().map(|key| BigKeyRow {
            key: shown(&key.name),
            database: key.name.database,
            kind: key.kind,
            elements: key.elements,
            bytes: key.bytes,
        });
        let named = report.prefixes.iter();
        let named = named.map(|(name, stats)| Prefix { kind: "prefix", prefix: text(name), stats: *stats });
        let unnamed = [("none", report.without), ("others", report.rest)].into_iter();
        let unnamed = unnamed.filter(|(_, stats)| *stats != PrefixStats::default());
        let unnamed = unnamed.map(|(kind, stats)| Prefix { kind, prefix: String::new(), stats });
        Self {
            hot: hot.collect(),
            big: big.collect(),
            slots: report.slots.into_iter().take(KEYS_SHOWN).collect(),
            prefixes: named.chain(unnamed).collect(),
            sizes_age_seconds: report.sizes_age_seconds,
            sizes_complete: partitions.is_none_or(|count| report.counted.into_iter().eq(0..count)),
        }
    }
}

impl fmt::Display for Top {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let database = |no: u16| if no == 0 { String::new() } else { format!("  (database {no})") };
        writeln!(f, "Most used, of the last minute (from samples)\n{:>14}  KEY", "PER SECOND")?;
        for HotKeyRow { key, database: no, per_second } in &self.hot {
            writeln!(f, "{per_second:>14.2}  {}{}", visible(key), database(*no))?;
        }
        let age = match self.sizes_age_seconds {
            Some(_) if !self.sizes_complete => {
                "of some partitions only: the others are being counted, or unreachable".into()
            }
            Some(seconds) => format!("as found in the last {} s", seconds + 1),
            None => "not scanned yet".into(),
        };
        writeln!(f, "\nBiggest, {age}\n{:>14}  {:>12}  {:<6}  KEY", "BYTES", "ELEMENTS", "TYPE")?;
        for BigKeyRow { key, database: no, kind, elements, bytes } in &self.big {
            writeln!(f, "{bytes:>14}  {elements:>12}  {kind:<6}  {}{}", visible(key), database(*no))?;
        }
        writeln!(f, "\nBiggest slots\n{:>14}  {:>12}  SLOT", "BYTES", "KEYS")?;
        for BigSlot { slot, keys, bytes } in &self.slots {
            writeln!(f, "{bytes:>14}  {keys:>12}  {slot}")?;
        }
        let has_saved = self.prefixes.iter().any(|prefix| prefix.stats.saved_bytes > 0);
        let saved_column = |cell: &dyn fmt::Display| if has_saved { format!("  {cell:>14}") } else { String::new() };
        writeln!(
            f,
            "\nBy prefix; hits, misses and evictions since the start (from samples)\n{:>14}  {:>12}  {:>12}  {:>12}  {:>12}{}  PREFIX",
            "BYTES",
            "KEYS",
            "HITS",
            "MISSES",
            "EVICTED",
            saved_column(&"SAVED")
        )?;
        for Prefix { kind, prefix, stats } in &self.prefixes {
            let PrefixStats { keys, bytes, hits, misses, evicted, saved_bytes } = stats;
            let saved = saved_column(saved_bytes);
            let name = match *kind {
                "prefix" => prefix,
                "none" => "(keys without a prefix)",
                _ => "(other prefixes)",
            };
            writeln!(f, "{bytes:>14}  {keys:>12}  {hits:>12}  {misses:>12}  {evicted:>12}{saved}  {name}")?;
        }
        Ok(())
    }
}

/// Substitutes a placeholder for the empty key.
fn visible(key: &str) -> &str {
    if key.is_empty() { "(the empty key)" } else { key }
}

/// A key as text, with its length if only its beginning is known.
pub fn shown(name: &KeyName) -> String {
    let mut shown = text(&name.key);
    if !name.is_whole() {
        let _ = write!(shown, "... ({} bytes)", name.length);
    }
    shown
}

/// Escapes bytes as text without terminal control or bidirectional formatting characters. In double quotes, redis-cli
/// parses it back to the same bytes.
pub fn text(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    let escape = |text: &mut String, bytes: &[u8]| {
        for byte in bytes {
            let _ = write!(text, "\\x{byte:02x}");
        }
    };
    for chunk in bytes.utf8_chunks() {
        for char in chunk.valid().chars() {
            match char {
                '\\' | '\t' | '\r' | '\n' => text.extend(char.escape_default()),
                '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}' => {
                    escape(&mut text, char.encode_utf8(&mut [0; 4]).as_bytes());
                }
                _ if char.is_control() => escape(&mut text, char.encode_utf8(&mut [0; 4]).as_bytes()),
                _ => text.push(char),
            }
        }
        escape(&mut text, chunk.invalid());
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stub_node::StubNode;
    use larder_base::clock;
    use larder_base::ids::UserNo;
    use larder_engine::acl;
    use larder_telemetry::ScannedItem;
    use std::sync::Arc;

    fn node() -> Arc<StubNode> {
        let (node, now_ns) = (StubNode::new(), clock::boot_ns());
        let key_use = &node.stats.key_use;
        key_use.configure(":", 12);
        let mut sizes = key_use.begin_sizes();
        for (at, key) in (0u64..).zip([&b"user:1"[..], b"secret:\xff\n1", b"plain"]) {
            key_use.used(0, at, key, Some(at == 0), 1, now_ns);
            sizes.add(&ScannedItem {
                saved_bytes: 0,
                database: 0,
                key,
                kind: "list",
                elements: at,
                bytes: 100 * (at + 1),
            });
        }
        key_use.set_sizes(0, Some(sizes), now_ns);
        node
    }

    fn json(node: &Arc<StubNode>, session: &mut Session) -> serde_json::Value {
        let reply = node.run(session, "LARDER TOP JSON");
        serde_json::from_str(reply.split_once("\r\n").unwrap().1).unwrap()
    }

    #[test]
    fn keys_and_prefixes_are_shown_as_text() {
        let node = node();
        let mut session = node.connect(PortKind::Client);
        let shown = json(&node, &mut session);
        assert_eq!((shown["hot"].as_array().unwrap().len(), &shown["big"][0]["key"]), (3, &"plain".into()));
        assert_eq!(shown["big"][1]["key"], "secret:\\xff\\n1");
        let prefixes: Vec<_> = (0..3).map(|at| shown["prefixes"][at]["prefix"].as_str().unwrap()).collect();
        assert_eq!((prefixes, &shown["prefixes"][2]["kind"]), (vec!["secret", "user", ""], &"none".into()));
        assert_eq!((&shown["prefixes"][1]["hits"], &shown["prefixes"][1]["bytes"]), (&1.into(), &100.into()));
        let table = node.run(&mut session, "LARDER TOP");
        assert!(table.contains("secret:\\xff\\n1\n") && table.contains("(keys without a prefix)"), "{table}");
        assert_eq!(node.run(&mut session, "LARDER TOP x"), "-ERR syntax error\r\n");
    }

    #[test]
    fn partial_sizes_are_labelled() {
        let report = || node().stats.key_use.report(clock::boot_ns());
        let is_partial = |partitions| Top::new(report(), partitions).to_string().contains("of some partitions only");
        assert_eq!([Some(1), Some(2), None].map(is_partial), [false, true, false]);
    }

    #[test]
    fn users_see_the_names_that_they_may_read() {
        let node = node();
        let mut session = node.connect(PortKind::Client);
        let user = acl::read(b"somebody", UserNo(5), b"on ~user:* +@all");
        session.log_in(Some(Arc::new(user)));
        let shown = json(&node, &mut session);
        let names = |list: &str| -> Vec<String> {
            shown[list].as_array().unwrap().iter().map(|key| key["key"].as_str().unwrap().to_owned()).collect()
        };
        assert_eq!((names("hot"), names("big")), (vec!["user:1".to_owned()], vec!["user:1".to_owned()]));
        assert!(!shown.to_string().contains("secret") && shown.to_string().contains("others"), "{shown}");
    }

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(text("k\u{e4}se \u{1f9c0}".as_bytes()), "k\u{e4}se \u{1f9c0}");
        assert_eq!(text(b"a\\\x1b[31m\r\n\xc3"), "a\\\\\\x1b[31m\\r\\n\\xc3");
        assert_eq!(text("\u{202e}gpj".as_bytes()), "\\xe2\\x80\\xaegpj");
        assert_eq!(shown(&KeyName { database: 0, key: b"long".to_vec(), length: 900 }), "long... (900 bytes)");
    }
}

//! The filters of CLIENT LIST and CLIENT KILL, as Valkey has them.

use super::line::{ClientType, client_type};
use crate::connection::arguments::is;
use larder_base::clock;
use larder_engine::CommandError;
use larder_engine::acl::user::DEFAULT;
use larder_engine::client::Client;
use larder_engine::exec::number::{integer, parse_i64};
use larder_engine::node::{Clients, NodePort};
use larder_engine::services::client_line;
use larder_protocol::Args;
use std::collections::BTreeSet;
use std::mem::discriminant;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// The filters that have a `NOT-` form.
const NEGATABLE: [&str; 12] =
    ["ID", "TYPE", "ADDR", "LADDR", "USER", "NAME", "FLAGS", "LIB-NAME", "LIB-VER", "DB", "CAPA", "IP"];
const OTHERS: [&str; 3] = ["MAXAGE", "IDLE", "SKIPME"];
/// The letters that Valkey accepts for FLAGS.
const FLAGS: &[u8] = b"ABEIMNOPRSTUbcdeirtux";
const BAD_ID: CommandError = CommandError::text("ERR client-id should be greater than 0");

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    List,
    Kill,
}

#[derive(Debug)]
enum Test<'a> {
    Ids(BTreeSet<u64>),
    Type(ClientType),
    Address(&'a [u8]),
    LocalAddress(&'a [u8]),
    Ip(&'a [u8]),
    User(&'a [u8]),
    Name(&'a [u8]),
    LibraryName(&'a [u8]),
    LibraryVersion(&'a [u8]),
    Flags(&'a [u8]),
    Capabilities(&'a [u8]),
    Database(u16),
    AgeSecondsMin(u64),
    IdleSecondsMin(u64),
}

impl<'a> Test<'a> {
    /// Parses a filter with one value. `name` is in upper case, without `NOT-`.
    fn parse(node: &dyn NodePort, name: &str, is_negated: bool, value: &'a [u8]) -> Result<Self, CommandError> {
        let error = |text: String| CommandError::Other(text.into());
        let shown = if is_negated { format!("NOT-{name}") } else { name.into() };
        let number =
            |shown: &str| integer(value).map_err(|_| error(format!("ERR {shown} is not an integer or out of range")));
        let seconds = |shown: &str| {
            let seconds = u64::try_from(number(shown)?).ok().filter(|seconds| *seconds > 0);
            seconds.ok_or_else(|| error(format!("ERR {shown} should be greater than 0")))
        };
        let letters = |known: &[u8]| {
            let filter = if is_negated { &shown } else { "provided" };
            let text = format!("ERR Unknown {} found in the {filter} filter: ", name.to_ascii_lowercase());
            let are_known = value.iter().all(|letter| known.contains(letter));
            if are_known { Ok(value) } else { Err(CommandError::repeating(&[text.as_bytes(), value])) }
        };
        Ok(match name {
            "TYPE" => Self::Type(client_type(value)?),
            "ADDR" => Self::Address(value),
            "LADDR" => Self::LocalAddress(value),
            "IP" => Self::Ip(value),
            "USER" if value == DEFAULT || node.clients().access.find(value).is_some() => Self::User(value),
            "USER" => return Err(CommandError::repeating(&[b"ERR No such user '", value, b"'"])),
            "NAME" => Self::Name(value),
            "LIB-NAME" => Self::LibraryName(value),
            "LIB-VER" => Self::LibraryVersion(value),
            "FLAGS" => Self::Flags(letters(FLAGS)?),
            "CAPA" => Self::Capabilities(letters(b"r")?),
            "DB" => {
                let count = node.settings().live().databases();
                let database = u16::try_from(number(&shown)?).ok().filter(|database| *database < count);
                let last = count.saturating_sub(1);
                Self::Database(
                    database.ok_or_else(|| error(format!("ERR {shown} number should be between 0 and {last}")))?,
                )
            }
            "MAXAGE" => Self::AgeSecondsMin(seconds("maxage")?),
            "IDLE" => Self::IdleSecondsMin(seconds("idle")?),
            _ => return Err(CommandError::Syntax),
        })
    }

    fn holds(&self, clients: &Clients, client: &Client, now_boot_ms: u64) -> bool {
        // An empty label counts as none, which matches nothing.
        let is_label = |label: &[u8], wanted: &[u8]| !label.is_empty() && label == wanted;
        match *self {
            Self::Ids(ref ids) => ids.contains(&clients.number_of(client.id)),
            Self::Type(kind) => kind == ClientType::of(client),
            Self::Address(address) => client.address.to_string().as_bytes() == address,
            Self::LocalAddress(address) => client.local_address.to_string().as_bytes() == address,
            Self::Ip(ip) => client.address.host().as_bytes() == ip,
            Self::User(name) => client.user().as_ref().map_or(DEFAULT, |user| &user.name) == name,
            Self::Name(name) => is_label(&client.labels.lock().name, name),
            Self::LibraryName(name) => is_label(&client.labels.lock().library_name, name),
            Self::LibraryVersion(version) => is_label(&client.labels.lock().library_version, version),
            Self::Flags(wanted) => {
                let flags = client_line::flags(clients, client);
                wanted.iter().all(|flag| flags.as_bytes().contains(flag))
            }
            Self::Capabilities(wanted) => wanted.is_empty() || client.labels.lock().follows_redirects,
            Self::Database(database) => client.database.load(Relaxed) == database,
            Self::AgeSecondsMin(age) => client.age_ms(now_boot_ms) / 1000 >= age,
            Self::IdleSecondsMin(idle) => client.idle_ms(now_boot_ms) / 1000 >= idle,
        }
    }
}

/// The name of a filter without `NOT-`, and whether it had that prefix.
fn name_of(word: &[u8]) -> Option<(&'static str, bool)> {
    let negated = word.split_at_checked(4).filter(|(prefix, _)| is(prefix, "NOT-")).map(|(_, name)| name);
    match negated {
        Some(word) => NEGATABLE.into_iter().find(|name| is(word, name)).map(|name| (name, true)),
        None => NEGATABLE.into_iter().chain(OTHERS).find(|name| is(word, name)).map(|name| (name, false)),
    }
}

pub(super) fn is_name(word: &[u8]) -> bool {
    name_of(word).is_some()
}

/// Selects the connections that pass all tests.
#[derive(Debug, Default)]
pub(super) struct Filter<'a> {
    /// Each with whether it is negated.
    tests: Vec<(Test<'a>, bool)>,
    skips_me: bool,
}

impl<'a> Filter<'a> {
    /// The old form of CLIENT KILL.
    pub(super) fn of_address(address: &'a [u8]) -> Self {
        Self { tests: vec![(Test::Address(address), false)], ..Self::default() }
    }

    /// Parses the arguments after the subcommand.
    pub(super) fn parse(node: &dyn NodePort, args: Args<'a>, purpose: Purpose) -> Result<Self, CommandError> {
        let is_kill = purpose == Purpose::Kill;
        let mut filter = Self { skips_me: is_kill, ..Self::default() };
        let mut at = 0;
        while let Some(word) = args.get(at) {
            let ((name, is_negated), value) = name_of(word).zip(args.get(at + 1)).ok_or(CommandError::Syntax)?;
            let mut values = 1;
            match name {
                "SKIPME" if is(value, "YES") || is(value, "NO") => filter.skips_me = is(value, "YES"),
                "ID" => {
                    let ids: Vec<i64> = args.from(at + 1).iter().map_while(parse_i64).collect();
                    let is_malformed = ids.is_empty() && is_kill && !is_negated && !is_name(value);
                    if is_malformed || ids.iter().any(|id| *id <= 0) {
                        return Err(BAD_ID);
                    }
                    values = ids.len();
                    // In Redis, the last ID of CLIENT KILL wins. Elsewhere the lists add up, as in Valkey.
                    let adds_up = is_negated || !is_kill;
                    let mut all = match filter.take(&Test::Ids(BTreeSet::new()), is_negated) {
                        Some(Test::Ids(earlier)) if adds_up => earlier,
                        _ => BTreeSet::new(),
                    };
                    all.extend(ids.into_iter().map(i64::cast_unsigned));
                    filter.tests.push((Test::Ids(all), is_negated));
                }
                _ => {
                    let test = Test::parse(node, name, is_negated, value)?;
                    filter.take(&test, is_negated);
                    filter.tests.push((test, is_negated));
                }
            }
            at += 1 + values;
        }
        Ok(filter)
    }

    /// Removes the test of the same kind.
    fn take(&mut self, like: &Test<'a>, is_negated: bool) -> Option<Test<'a>> {
        let at = self
            .tests
            .iter()
            .position(|(test, negated)| discriminant(test) == discriminant(like) && *negated == is_negated)?;
        Some(self.tests.remove(at).0)
    }

    /// The clients of this node that match. `me` is the id of the one that asks.
    pub(super) fn select(&self, clients: &Clients, me: Option<u64>) -> Vec<Arc<Client>> {
        let (mut selected, now_boot_ms) = (clients.list(), clock::boot_ms());
        selected.retain(|client| {
            !(self.skips_me && me == Some(client.id))
                && self.tests.iter().all(|(test, is_negated)| test.holds(clients, client, now_boot_ms) != *is_negated)
        });
        selected
    }
}

#[cfg(test)]
mod tests {
    use crate::stub_node::StubNode;
    use larder_engine::client::PortKind;

    #[test]
    fn filters_select_clients() {
        let node = StubNode::new();
        let [mut me, mut other] = [(); 2].map(|()| node.connect(PortKind::Client));
        for line in ["CLIENT SETNAME worker", "CLIENT SETINFO LIB-NAME lib", "CLIENT CAPA redirect x", "SELECT 2"] {
            assert_eq!(node.run(&mut other, line), "+OK\r\n");
        }
        other.set_readonly(true);
        for (filters, ids) in [
            ("NAME worker", "2"),
            ("NOT-NAME worker", "1"),
            ("NAME x name worker", "2"),
            ("LIB-NAME lib DB 2 CAPA r FLAGS r", "2"),
            ("FLAGS N", "1"),
            ("IP 127.0.0.1 USER default", "1 2"),
            ("NOT-IP 127.0.0.1", ""),
            ("ID 1 2 SKIPME yes", "2"),
            ("NOT-ID 2 3 NOT-TYPE primary", "1"),
            ("ID 2 ID 1", "1 2"),
            ("ID 2 1 0", "2 1"),
        ] {
            let list = node.run(&mut me, &format!("CLIENT LIST {filters}"));
            let listed: Vec<_> = list.lines().filter_map(|line| line.strip_prefix("id=")?.split(' ').next()).collect();
            assert_eq!(listed.join(" "), ids, "{filters}");
        }
        for (filters, error) in [
            ("IDLE 0", "idle should be greater than 0"),
            ("NOT-DB 16", "NOT-DB number should be between 0 and 15"),
            ("FLAGS Q", "Unknown flags found in the provided filter: Q"),
            ("NOT-CAPA x", "Unknown capa found in the NOT-CAPA filter: x"),
            ("NOT-MAXAGE 1", "syntax error"),
            ("SKIPME x", "syntax error"),
        ] {
            assert_eq!(node.run(&mut me, &format!("CLIENT KILL {filters}")), format!("-ERR {error}\r\n"));
        }
        assert!(node.run(&mut other, "CLIENT INFO").contains(" capa=r\n"));
        assert_eq!(node.run(&mut me, "CLIENT KILL ID 1 2 NAME worker"), ":1\r\n");
        assert!(other.client.is_killed());
    }
}

//! Compares COMMAND and COMMAND DOCS with a real redis-server, command by command.

use super::harness::{Node, Wire, array};
use super::redis::Redis;
use larder_engine::client::PortKind;
use std::collections::{BTreeMap, BTreeSet};

/// A parsed reply. Its strings must not contain line breaks.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Value {
    Text(String),
    /// An aggregate, with the sign of its type.
    Many(char, Vec<Value>),
}

impl Value {
    fn read(wire: &mut Wire) -> Self {
        let line = wire.line();
        let (sign, rest) = line.split_at(1);
        match sign {
            "$" if rest != "-1" => Self::Text(wire.line()),
            "*" | "~" | "%" if rest != "-1" => {
                let count = rest.parse::<usize>().expect("a count") * if sign == "%" { 2 } else { 1 };
                Self::Many(sign.chars().next().unwrap(), (0..count).map(|_| Self::read(wire)).collect())
            }
            _ => Self::Text(line),
        }
    }

    fn items(&self) -> &[Self] {
        match self {
            Self::Many(_, items) => items,
            Self::Text(text) => panic!("{text} is not many"),
        }
    }

    fn text(&self) -> &str {
        match self {
            Self::Text(text) => text,
            Self::Many(..) => panic!("{self:?} is not one"),
        }
    }

    /// Without the remarks that Redis adds to keys.
    fn without_notes(&self) -> Self {
        let Self::Many(sign, items) = self else { return self.clone() };
        let width = if *sign == '%' { 2 } else { 1 };
        let kept = items.chunks(width).filter(|pair| width == 1 || pair[0].text() != "notes").flatten();
        Self::Many(*sign, kept.map(Self::without_notes).collect())
    }

    /// Collects the words that are typed as they are among arguments.
    fn add_tokens(&self, tokens: &mut BTreeSet<String>) {
        for argument in self.items() {
            for field in argument.items().chunks(2) {
                match field[0].text() {
                    "token" => _ = tokens.insert(field[1].text().to_string()),
                    "arguments" => field[1].add_tokens(tokens),
                    _ => {}
                }
            }
        }
    }

    /// The same value, with all sets sorted.
    fn sorted(&self) -> Self {
        match self {
            Self::Text(_) => self.clone(),
            Self::Many(sign, items) => {
                let mut items: Vec<Self> = items.iter().map(Self::sorted).collect();
                if *sign == '~' {
                    items.sort();
                }
                Self::Many(*sign, items)
            }
        }
    }
}

/// What a server reports about each command: facts by their names.
type Facts = BTreeMap<String, BTreeMap<String, Value>>;

fn facts(wire: &mut Wire) -> Facts {
    let mut facts = Facts::new();
    wire.send(&[&array(&[b"HELLO", b"3"])[..], &array(&[b"COMMAND"])[..], &array(&[b"COMMAND", b"DOCS"])[..]].concat());
    Value::read(wire);
    Value::read(wire).items().iter().for_each(|command| add_info(command, &mut facts));
    add_docs(&Value::read(wire), &mut facts);
    facts
}

fn add_info(command: &Value, facts: &mut Facts) {
    let elements = command.items();
    let known = facts.entry(elements[0].text().to_string()).or_default();
    for (fact, at) in
        [("arity", 1), ("first", 3), ("last", 4), ("step", 5), ("categories", 6), ("tips", 7), ("keys", 8)]
    {
        known.insert(fact.to_string(), elements[at].without_notes().sorted());
    }
    elements[9].items().iter().for_each(|sub| add_info(sub, facts));
}

fn add_docs(commands: &Value, facts: &mut Facts) {
    for pair in commands.items().chunks(2) {
        for field in pair[1].items().chunks(2) {
            match field[0].text() {
                "subcommands" => add_docs(&field[1], facts),
                fact @ ("group" | "doc_flags" | "deprecated_since") => {
                    let known = facts.entry(pair[0].text().to_string()).or_default();
                    known.insert(fact.to_string(), field[1].sorted());
                }
                "arguments" => {
                    let mut tokens = BTreeSet::new();
                    field[1].add_tokens(&mut tokens);
                    let known = facts.entry(pair[0].text().to_string()).or_default();
                    known.insert("tokens".to_string(), Value::Text(tokens.into_iter().collect::<Vec<_>>().join(" ")));
                }
                _ => {}
            }
        }
    }
}

/// Facts in which Larder differs from Redis 8.8, and why.
const DIFFERENT: &[(&str, &[&str])] = &[
    // Other options.
    ("client|kill", &["tokens"]),
    ("client|list", &["tokens"]),
    ("geosearch", &["tokens"]),
    ("geosearchstore", &["tokens"]),
    ("hsetex", &["tokens"]),
    ("pfdebug", &["tokens"]),
    ("zscan", &["tokens"]),
    // Redis calls it internal. Here it is only for `redis-cli --rdb`.
    ("replconf", &["doc_flags", "tokens"]),
    // Users are cluster-wide, so one node is enough.
    ("acl|deluser", &["tips"]),
    ("acl|save", &["tips"]),
    ("acl|setuser", &["tips"]),
    // Each node tracks its own commands.
    ("hotkeys|get", &["tips"]),
    ("hotkeys|reset", &["tips"]),
    ("hotkeys|start", &["tips"]),
    ("hotkeys|stop", &["tips"]),
    // It is atomic, so a client must not split it.
    ("msetex", &["tips"]),
    // It never blocks: an acknowledged write is replicated already.
    ("wait", &["categories"]),
    // The key after STORE can be determined, and the keys of BY and GET are in the slot of the sorted key.
    ("sort", &["keys"]),
    ("sort_ro", &["keys"]),
];

#[test]
fn commands_are_described_as_redis_describes_them() {
    let Some(redis) = Redis::start() else {
        return crate::left_out::leave_out(crate::redis_version::REFERENCE);
    };
    let node = Node::start(&[]);
    let [theirs, ours] =
        [redis.address, node.address(PortKind::Client)].map(|address| facts(&mut Wire::connect(address)));
    let mut different = Vec::new();
    for (name, ours) in &ours {
        let Some(theirs) = theirs.get(name) else { continue };
        let expected = DIFFERENT.iter().find(|(known, _)| known == name).map_or(&[][..], |(_, facts)| facts);
        let mut all: Vec<&String> = ours.keys().chain(theirs.keys()).collect();
        all.sort();
        all.dedup();
        for fact in all {
            let differs = ours.get(fact) != theirs.get(fact);
            if differs != expected.contains(&fact.as_str()) {
                different.push(format!(
                    "{name} {fact}\nexpected {:?}\ngot      {:?}",
                    theirs.get(fact),
                    ours.get(fact)
                ));
            }
        }
    }
    assert!(different.is_empty(), "{}", different.join("\n\n"));
}

//! Turns the replication stream into batches of tags. It does no I/O.

use crate::catalog::{Rule, Rules};
use crate::pgoutput::{Change, Column, Datum, Lsn, Message};
use std::collections::{HashMap, HashSet};

/// The longest tag that Larder takes. Longer ones are cut.
const TAG_BYTES_MAX: usize = 1024;
/// The most tags that are kept for a transaction. A larger one invalidates all tagged keys.
const TRANSACTION_TAGS_MAX: usize = 50_000;
/// The tags of one command. A batch with as many tags, or transactions, takes no further transaction.
pub(crate) const BATCH_SIZE: usize = 1000;

/// What must be invalidated.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Tags {
    These(HashSet<Vec<u8>>),
    /// All tagged keys, with the reason.
    All(&'static str),
}

impl Default for Tags {
    fn default() -> Self {
        Self::These(HashSet::new())
    }
}

/// Committed transactions that are invalidated together.
#[derive(Default)]
pub(crate) struct Batch {
    pub tags: Tags,
    /// The ids of the transactions that have changes.
    pub transactions: Vec<u32>,
    /// The position up to which the stream is covered, once these are invalidated.
    pub position: Lsn,
}

impl Batch {
    pub fn is_full(&self) -> bool {
        self.transactions.len() >= BATCH_SIZE || matches!(&self.tags, Tags::These(tags) if tags.len() >= BATCH_SIZE)
    }

    fn add(&mut self, id: u32, tags: Tags) {
        match (&mut self.tags, tags) {
            (_, Tags::These(more)) if more.is_empty() => return,
            (Tags::These(tags), Tags::These(more)) => tags.extend(more),
            (Tags::All(_), _) => {}
            (_, all) => self.tags = all,
        }
        self.transactions.push(id);
    }
}

pub(crate) struct Collector {
    rules: Rules,
    /// The columns of each table at this point of the stream, which may be older than the rules.
    columns: HashMap<u32, Vec<Column>>,
    /// The id and the tags of the transaction that is being received.
    open: Option<(u32, Tags)>,
    pub batch: Batch,
}

impl Collector {
    pub fn new(rules: Rules) -> Self {
        Self { rules, columns: HashMap::new(), open: None, batch: Batch::default() }
    }

    /// Returns `None` if the message is out of place.
    pub fn add(&mut self, message: Message<'_>) -> Option<()> {
        match message {
            Message::Keepalive(position) if self.open.is_none() => self.advance(position),
            Message::Keepalive(_) | Message::Other => {}
            Message::Begin(_) if self.open.is_some() => return None,
            Message::Begin(id) => self.open = Some((id, Tags::default())),
            Message::Commit(position) => {
                let (id, tags) = self.open.take()?;
                self.batch.add(id, tags);
                self.advance(position);
            }
            Message::Relation(table, columns) => _ = self.columns.insert(table, columns),
            // Larder stores hashes of tags, so it cannot find those of one table.
            Message::Truncate => self.open.as_mut()?.1 = Tags::All("a table was truncated"),
            Message::Change(change) => {
                let (_, open) = self.open.as_mut()?;
                let Tags::These(tags) = open else { return Some(()) };
                let table = self.rules.get(&change.table).zip(self.columns.get(&change.table));
                let add_all = |(rules, columns): (&Vec<Rule>, &Vec<Column>)| {
                    rules.iter().try_for_each(|rule| add_tags(rule, columns, &change, tags))
                };
                if table.and_then(add_all).is_none() {
                    *open = Tags::All("a change lacks a value that its tags need");
                } else if tags.len() > TRANSACTION_TAGS_MAX {
                    *open = Tags::All("a transaction has too many tags");
                }
            }
        }
        Some(())
    }

    fn advance(&mut self, position: Lsn) {
        self.batch.position = self.batch.position.max(position);
    }
}

/// Adds the rule's tags for the old and the new row. Returns `None` if a value is unknown.
fn add_tags(rule: &Rule, columns: &[Column], change: &Change<'_>, tags: &mut HashSet<Vec<u8>>) -> Option<()> {
    'rows: for row in [&change.old, &change.new].into_iter().flatten() {
        let mut tag = rule.prefix.as_bytes().to_vec();
        for name in &rule.columns {
            let at = columns.iter().position(|it| it.name == *name && (it.is_identity || change.is_insert))?;
            let value = match *row.get(at)? {
                Datum::Unchanged => *change.old.as_ref()?.get(at)?,
                value => value,
            };
            match value {
                Datum::Text(text) => tag.extend(b":".iter().chain(text).take(TAG_BYTES_MAX)),
                Datum::Null => continue 'rows,
                Datum::Unchanged => return None,
            }
        }
        tag.truncate(TAG_BYTES_MAX);
        tags.insert(tag);
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Table 1 has the key (b, a), and maps c to `other`. `identity` is the number of its identity's columns.
    fn collector(identity: usize) -> Collector {
        let rule = |prefix: &str, columns: &[&str]| Rule {
            prefix: prefix.into(),
            columns: columns.iter().map(ToString::to_string).collect(),
        };
        let mut collector =
            Collector::new([(1, vec![rule("t", &[]), rule("t", &["b", "a"]), rule("other", &["c"])])].into());
        let column = |(at, name): (usize, &str)| Column { name: name.into(), is_identity: at < identity };
        collector.add(Message::Begin(9)).unwrap();
        collector.add(Message::Relation(1, ["a", "b", "c"].into_iter().enumerate().map(column).collect())).unwrap();
        collector
    }

    /// In a row, `-` is NULL and `?` is an unchanged TOAST value.
    fn change<'a>(table: u32, old: &'a str, new: &'a str) -> Message<'a> {
        let datum = |word: &'a str| match word {
            "-" => Datum::Null,
            "?" => Datum::Unchanged,
            text => Datum::Text(text.as_bytes()),
        };
        let row = |text: &'a str| (!text.is_empty()).then(|| text.split(' ').map(datum).collect());
        Message::Change(Change { table, is_insert: false, old: row(old), new: row(new) })
    }

    fn committed(mut collector: Collector, message: Message<'_>) -> String {
        collector.add(message).unwrap();
        collector.add(Message::Commit(5)).unwrap();
        let Tags::These(tags) = collector.batch.tags else { return "all".into() };
        let mut tags: Vec<_> = tags.into_iter().map(|tag| String::from_utf8(tag).unwrap()).collect();
        tags.sort();
        tags.join(" ")
    }

    #[test]
    fn both_rows_give_tags() {
        for (old, new, expected) in [
            ("1 2 x", "1 3 y", "other:x other:y t t:2:1 t:3:1"),
            ("1 2 -", "", "t t:2:1"),
            ("", "1 2 x", "other:x t t:2:1"),
            ("1 2 x", "3 ? ?", "other:x t t:2:1 t:2:3"),
        ] {
            assert_eq!(committed(collector(3), change(1, old, new)), expected);
        }
        let long = format!("1 2 {}", "x".repeat(5000));
        assert_eq!(committed(collector(3), change(1, &long, "")).find(' '), Some(TAG_BYTES_MAX));
    }

    #[test]
    fn what_is_unknown_invalidates_everything() {
        assert_eq!(committed(collector(3), change(1, "", "1 2 ?")), "all");
        assert_eq!(committed(collector(2), change(1, "1 2 -", "")), "all");
        assert_eq!(committed(collector(3), change(1, "1", "")), "all");
        assert_eq!(committed(collector(3), change(2, "1 2 x", "")), "all");
        assert_eq!(committed(collector(3), Message::Truncate), "all");
    }

    #[test]
    fn a_huge_transaction_keeps_no_tags() {
        let mut collector = collector(3);
        (0..TRANSACTION_TAGS_MAX).for_each(|row| collector.add(change(1, &format!("{row} 1 -"), "")).unwrap());
        assert!(matches!(collector.open, Some((9, Tags::All(_)))));
    }

    #[test]
    fn the_position_advances_only_between_transactions() {
        let mut collector = collector(3);
        collector.add(Message::Keepalive(7)).unwrap();
        assert_eq!(collector.batch.position, 0);
        for (message, position) in [(Message::Commit(8), 8), (Message::Keepalive(3), 8), (Message::Keepalive(9), 9)] {
            collector.add(message).unwrap();
            assert_eq!(collector.batch.position, position);
        }
        assert!(collector.batch.transactions.is_empty() && collector.add(Message::Truncate).is_none());
    }
}

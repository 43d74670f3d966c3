//! A search without an index: it reads every item, and shares no code with documents, text or vectors.

use crate::FieldNo;
use crate::index::Statistics;
use crate::query::{Filter, Glob, Pattern};
use crate::schema::KeyType;
use crate::vector::Goal;
use larder_json::{Kind, Value};
use larder_keyspace::ValueRef;
use std::collections::BTreeMap;
use std::ops::RangeBounds;
use std::slice::from_ref;

pub const FIELDS: [(&str, &str); 7] = [
    ("tag", "TAG SEPARATOR , INDEXMISSING"),
    ("label", "TAG SEPARATOR , CASESENSITIVE INDEXMISSING"),
    ("title", "TEXT WEIGHT 3 NOSTEM INDEXMISSING"),
    ("body", "TEXT INDEXMISSING"),
    ("price", "NUMERIC INDEXMISSING"),
    ("place", "GEO INDEXMISSING"),
    ("vector", "VECTOR FLAT 6 TYPE FLOAT32 DIM 5 DISTANCE_METRIC L2"),
];
pub const TAG: FieldNo = 0;
pub const LABEL: FieldNo = 1;
pub const TITLE: FieldNo = 2;
pub const BODY: FieldNo = 3;
pub const PRICE: FieldNo = 4;
pub const PLACE: FieldNo = 5;
pub const VECTOR: FieldNo = 6;
pub const DIMENSIONS: usize = 5;
pub const SCORE: f64 = 0.5;
pub const WORDS: [&str; 9] = ["run", "runs", "running", "cat", "cats", "Cat", "cart", "dog", "Dogs"];

pub fn stem(word: &str) -> &str {
    word.trim_end_matches("ning").trim_end_matches('s')
}

fn text(bytes: &[u8]) -> &str {
    str::from_utf8(bytes).unwrap()
}

fn edit_distance(one: &[u8], other: &[u8]) -> usize {
    let mut row = Vec::from_iter(0..=other.len());
    for letter in one {
        let above = row.clone();
        row[0] += 1;
        for (at, other) in other.iter().enumerate() {
            row[at + 1] = (above[at] + usize::from(letter != other)).min(above[at + 1] + 1).min(row[at] + 1);
        }
    }
    row[other.len()]
}

fn is_like(parts: &[Glob], term: &[u8]) -> bool {
    match (parts, term) {
        ([], _) => term.is_empty(),
        ([Glob::Any, rest @ ..], _) => (0..=term.len()).any(|skipped| is_like(rest, &term[skipped..])),
        ([part, rest @ ..], [byte, more @ ..]) => [Glob::One, Glob::Byte(*byte)].contains(part) && is_like(rest, more),
        (_, []) => false,
    }
}

fn fits(patterns: &[Pattern], term: &str, field: FieldNo) -> bool {
    patterns.iter().any(|pattern| match pattern {
        Pattern::Stemmed { stem: wanted, .. } if field == BODY => stem(term) == text(wanted),
        Pattern::Exact(word) | Pattern::Stemmed { word, .. } => term == text(word),
        Pattern::Prefix(start) => term.starts_with(text(start)),
        Pattern::Suffix(end) => term.ends_with(text(end)),
        Pattern::Infix(part) => term.contains(text(part)),
        Pattern::Fuzzy(word, edits) => edit_distance(word, term.as_bytes()) <= usize::from(*edits),
        Pattern::Wildcard(parts) => is_like(parts, term.as_bytes()),
    })
}

/// By the spherical law of cosines.
fn meters_between(one: &[f64], other: &[f64]) -> f64 {
    let [east, from, to] = [one[0] - other[0], one[1], other[1]].map(f64::to_radians);
    let cosine = libm::sin(from) * libm::sin(to) + libm::cos(from) * libm::cos(to) * libm::cos(east);
    6_372_797.560_856 * libm::acos(cosine.min(1.0))
}

/// For each field its values, and for each value its terms or numbers.
#[derive(Debug, Default)]
pub struct Row {
    terms: [Vec<Vec<String>>; FIELDS.len()],
    numbers: [Vec<Vec<f64>>; FIELDS.len()],
}

impl Row {
    /// `None` if the item has another type, or is malformed.
    pub fn of(item: ValueRef<'_>, key_type: KeyType) -> Option<Self> {
        let mut row = Self::default();
        match (item, key_type) {
            (ValueRef::Hash(hash), KeyType::Hash) => {
                for (field, (name, _)) in FIELDS.iter().enumerate() {
                    match hash.get(name.as_bytes()).map(|value| value.to_vec()) {
                        Some(blob) if field == VECTOR => {
                            let numbers = blob.as_chunks().0.iter().map(|it| f32::from_le_bytes(*it).to_string());
                            row.add(field, &Vec::from_iter(numbers).join(","))?;
                        }
                        Some(value) => row.add(field, text(&value))?,
                        None => {}
                    }
                }
            }
            (ValueRef::Json(root), KeyType::Json) => {
                let lists = root.entries().map(|(_, list)| list).filter(|list| list.kind() == Kind::Array);
                for (field, list) in lists.enumerate() {
                    for value in list.elements(0).map(Value::text) {
                        row.add(field, text(&value).trim_matches(['"', '[', ']']))?;
                    }
                }
            }
            _ => return None,
        }
        Some(row)
    }

    fn add(&mut self, field: FieldNo, value: &str) -> Option<()> {
        let parts = value.split([',', ' ']);
        match field {
            LABEL => self.terms[field].push(parts.map(str::to_owned).collect()),
            TAG | TITLE | BODY => {
                self.terms[field].push(parts.filter(|it| *it != "the").map(str::to_lowercase).collect())
            }
            _ => {
                let numbers = parts.map(|it| it.parse().ok().filter(|it: &f64| it.is_finite()));
                let numbers = numbers.collect::<Option<Vec<_>>>();
                self.numbers[field].push(numbers.filter(|it| it.len() == [1, 2, DIMENSIONS][field - PRICE])?);
            }
        }
        Some(())
    }

    fn count(&self, field: FieldNo, patterns: &[Pattern]) -> usize {
        self.terms[field].iter().flatten().filter(|term| fits(patterns, term, field)).count()
    }

    fn has(&self, fields: &[FieldNo], patterns: &[Pattern]) -> bool {
        fields.iter().any(|field| self.count(*field, patterns) > 0)
    }

    fn length(&self) -> u64 {
        self.terms[TITLE..=BODY].iter().flatten().flatten().count() as u64
    }

    fn distance(&self, to: &[f64]) -> Option<f64> {
        let squares = |vector: &Vec<f64>| vector.iter().zip(to).map(|(one, other)| (one - other) * (one - other)).sum();
        self.numbers[VECTOR].iter().map(squares).reduce(f64::min)
    }
}

#[derive(Debug, Clone, PartialEq)]
pub struct Hit {
    pub key: String,
    /// To the vector of the KNN clause.
    pub distance: Option<f64>,
    pub price: Option<f64>,
    pub score: f64,
}

#[derive(Debug)]
pub struct Search {
    pub filter: Filter,
    /// A KNN clause is the last.
    pub vectors: Vec<(Vec<f64>, Goal)>,
    pub distance_max: f64,
}

/// A word that scores, in the documents that match the clauses around it.
struct Word<'a> {
    fields: &'a [FieldNo],
    patterns: &'a [Pattern],
    weight: f64,
    clauses: Vec<&'a Filter>,
}

fn words(filter: &Filter) -> Vec<Word<'_>> {
    let word = |fields, patterns| Word { fields, patterns, weight: 1.0, clauses: Vec::new() };
    let mut all: Vec<Word<'_>> = match filter {
        Filter::And(all) | Filter::Or(all) => all.iter().flat_map(words).collect(),
        Filter::Optional(one) | Filter::Weighted(_, one) => words(one),
        Filter::Word { fields, pattern } => vec![word(&fields[..], from_ref(pattern))],
        Filter::Phrase { fields, phrase } => phrase.words.iter().map(|it| word(&fields[..], &it[..])).collect(),
        _ => Vec::new(),
    };
    for word in &mut all {
        word.clauses.push(filter);
        word.weight *= if let Filter::Weighted(weight, _) = filter { *weight } else { 1.0 };
    }
    all
}

impl Search {
    fn matches(&self, filter: &Filter, row: &Row) -> bool {
        match filter {
            Filter::All | Filter::Optional(_) => true,
            Filter::And(all) => all.iter().all(|one| self.matches(one, row)),
            Filter::Or(all) => all.iter().any(|one| self.matches(one, row)),
            Filter::Not(one) => !self.matches(one, row),
            Filter::Weighted(_, one) => self.matches(one, row),
            Filter::Word { fields, pattern } => row.has(fields, from_ref(pattern)),
            Filter::Tag { field, patterns } => row.has(&[*field], patterns),
            Filter::Phrase { fields, phrase } => fields.iter().any(|field| {
                let [first, second] = &phrase.words[..] else { unreachable!("phrases have two words") };
                let is_followed =
                    |later: &[String]| later.iter().take(1 + phrase.slop as usize).any(|it| fits(second, it, *field));
                let mut starts =
                    row.terms[*field].iter().flat_map(|terms| (0..terms.len()).map(move |at| &terms[at..]));
                starts.any(|terms| fits(first, &terms[0], *field) && is_followed(&terms[1..]))
            }),
            Filter::Numeric { field, range } => row.numbers[*field].iter().any(|it| range.contains(&it[0])),
            Filter::Geo { field, longitude, latitude, meters } => {
                row.numbers[*field].iter().any(|it| meters_between(it, &[*longitude, *latitude]) <= *meters)
            }
            Filter::Missing(field) => row.terms[*field].is_empty() && row.numbers[*field].is_empty(),
            Filter::VectorRange(clause) => {
                let (vector, Goal::Within(radius)) = &self.vectors[*clause] else { unreachable!("it is a range") };
                row.distance(vector).is_some_and(|distance| distance <= *radius)
            }
        }
    }

    /// The vector and count of the KNN clause.
    pub fn nearest(&self) -> Option<(&[f64], usize)> {
        let (vector, Goal::Nearest { count, .. }) = self.vectors.last()? else { return None };
        Some((vector, *count))
    }

    /// Sorts hits, and keeps only the nearest ones if there is a KNN clause.
    pub fn rank(&self, hits: &mut Vec<Hit>) {
        hits.sort_by(|one, other| (one.distance, &one.key).partial_cmp(&(other.distance, &other.key)).unwrap());
        hits.truncate(self.nearest().map_or(usize::MAX, |(_, count)| count));
    }

    pub fn statistics(&self, rows: &BTreeMap<String, Row>) -> Statistics {
        let frequency =
            |word: &Word<'_>| rows.values().filter(|row| row.has(word.fields, word.patterns)).count() as u64;
        Statistics {
            documents: rows.len() as u64,
            length: rows.values().map(Row::length).sum(),
            frequencies: words(&self.filter).iter().map(frequency).collect(),
        }
    }

    /// The statistics may be those of an earlier instant.
    pub fn run(&self, rows: &BTreeMap<String, Row>, statistics: &Statistics) -> Vec<Hit> {
        let words = words(&self.filter);
        let hits = rows.iter().filter(|(_, row)| self.matches(&self.filter, row)).map(|(key, row)| Hit {
            key: key.clone(),
            distance: self.nearest().and_then(|(vector, _)| row.distance(vector)),
            price: row.numbers[PRICE].first().map(|it| it[0]),
            score: SCORE * if words.is_empty() { 1.0 } else { self.bm25(row, &words, statistics) },
        });
        let mut hits = Vec::from_iter(hits);
        hits.retain(|hit| self.nearest().is_none() || hit.distance.is_some_and(|it| it <= self.distance_max));
        self.rank(&mut hits);
        hits
    }

    fn bm25(&self, row: &Row, words: &[Word<'_>], statistics: &Statistics) -> f64 {
        let (all, mut score) = (statistics.documents.max(1) as f64, 0.0);
        let relative_length = row.length() as f64 * all / statistics.length.max(1) as f64;
        for (word, having) in words.iter().zip(&statistics.frequencies) {
            if word.clauses.iter().all(|clause| self.matches(clause, row)) {
                let counts =
                    word.fields.iter().map(|it| row.count(*it, word.patterns) * if *it == TITLE { 3 } else { 1 });
                let (count, rarity) =
                    (counts.sum::<usize>() as f64, libm::log((all + 1.0) / (*having.max(&1) as f64 + 0.5)));
                score += word.weight * rarity * 2.2 * count / (count + 0.3 + 0.9 * relative_length);
            }
        }
        score
    }
}

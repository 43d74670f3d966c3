//! Random documents and queries, from so few values that matches and ties are common.

use super::model::{BODY, DIMENSIONS, FIELDS, LABEL, PLACE, PRICE, Search, TAG, TITLE, VECTOR, WORDS, stem};
use crate::FieldNo;
use crate::query::{Filter, Glob, Pattern, Phrase};
use crate::vector::Goal;
use larder_base::random::SplitMix;
use std::ops::Bound;

pub struct Generator(pub SplitMix);

pub fn blob(vector: &[f64]) -> Vec<u8> {
    vector.iter().flat_map(|number| (*number as f32).to_le_bytes()).collect()
}

impl Generator {
    pub fn below(&mut self, end: usize) -> usize {
        self.0.below(end)
    }

    pub fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    pub fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.below(all.len())]
    }

    fn number(&mut self) -> f64 {
        self.below(7) as f64 - 3.0
    }

    pub fn vector(&mut self, dimensions: usize) -> Vec<f64> {
        (0..dimensions).map(|_| self.number()).collect()
    }

    /// Rare words enter and leave the dictionary.
    fn word(&mut self) -> String {
        if self.one_in(6) { format!("r{}", self.below(60)) } else { self.pick(&WORDS).into() }
    }

    fn value(&mut self, field: FieldNo) -> String {
        let words = Vec::from_iter((0..=self.below(4)).map(|_| self.word()));
        match field {
            TAG | LABEL => words.join(","),
            TITLE | BODY => words.join(self.pick(&[" ", " ", " the "])),
            _ if self.one_in(50) => "true".into(),
            PRICE => (self.number() / 2.0).to_string(),
            PLACE => format!("{},{}", self.number() * 59.0, self.number() * 29.0),
            _ => format!("{:?}", self.vector(DIMENSIONS)),
        }
    }

    pub fn hash_value(&mut self, field: FieldNo) -> Vec<u8> {
        match (field, self.below(60)) {
            (VECTOR, 0) => blob(&[f64::NAN; DIMENSIONS]),
            (VECTOR, 1) => blob(&[1.0]),
            (VECTOR, _) => blob(&self.vector(DIMENSIONS)),
            _ => self.value(field).into(),
        }
    }

    /// Filler that makes some documents compressible, and some large.
    pub fn padding(&mut self) -> String {
        "x".repeat(if self.one_in(12) { larder_json::INLINE_BYTES_MAX } else { self.pick(&[1, 60, 60, 400]) })
    }

    pub fn json_list(&mut self, field: FieldNo) -> String {
        let quote = if matches!(field, PRICE | VECTOR) { "" } else { "\"" };
        let values = (0..self.pick(&[0, 1, 1, 1, 2])).map(|_| format!("{quote}{}{quote}", self.value(field)));
        format!("[{}]", Vec::from_iter(values).join(","))
    }

    pub fn json(&mut self) -> String {
        let fields = FIELDS.iter().enumerate().map(|(no, (name, _))| format!(r#""{name}":{}"#, self.json_list(no)));
        format!(r#"{{{},"padding":"{}"}}"#, Vec::from_iter(fields).join(","), self.padding())
    }

    fn pattern(&mut self, field: FieldNo) -> Pattern {
        let word = if field == LABEL { self.word() } else { self.word().to_lowercase() };
        match self.below(if field >= TITLE { 9 } else { 5 }) {
            0 => Pattern::Prefix(word[..2].into()),
            1 => Pattern::Suffix(word[word.len() - 2..].into()),
            2 => Pattern::Infix(word[1..].into()),
            3 if self.one_in(2) => {
                let part = |byte| self.pick(&[Glob::Byte(byte), Glob::Byte(byte), Glob::One, Glob::Any]);
                Pattern::Wildcard(word.bytes().map(part).collect())
            }
            3..5 => Pattern::Exact(word.into()),
            5 => Pattern::Fuzzy(word.into(), self.pick(&[1, 2])),
            _ => Pattern::Stemmed { stem: stem(&word).into(), word: word.into() },
        }
    }

    fn patterns(&mut self, field: FieldNo) -> Vec<Pattern> {
        (0..=self.below(2)).map(|_| self.pattern(field)).collect()
    }

    fn bound(&mut self) -> Bound<f64> {
        let number = self.number() / 2.0;
        self.pick(&[Bound::Included(number), Bound::Excluded(number), Bound::Unbounded])
    }

    fn filter(&mut self, depth: usize, vectors: &mut Vec<(Vec<f64>, Goal)>) -> Filter {
        let (fields, field) = (self.pick(&[&[TITLE][..], &[BODY], &[TITLE, BODY]]).into(), self.pick(&[TAG, LABEL]));
        match self.below(if depth == 0 { 10 } else { 19 }) {
            0 => Filter::All,
            1..3 => Filter::Word { fields, pattern: self.pattern(BODY) },
            3 => {
                let words = vec![self.patterns(BODY), self.patterns(BODY)];
                Filter::Phrase { fields, phrase: Phrase { words, slop: self.pick(&[0, 0, 1, 9]), is_in_order: true } }
            }
            4..6 => Filter::Tag { field, patterns: self.patterns(field) },
            6 => Filter::Numeric { field: PRICE, range: (self.bound(), self.bound()) },
            7 => {
                let (longitude, latitude) = (self.number() * 59.0, self.number() * 29.0);
                Filter::Geo { field: PLACE, longitude, latitude, meters: self.pick(&[1e3, 1e6, 5e6, 15e6]) }
            }
            8 => Filter::Missing(self.below(VECTOR)),
            9 => {
                vectors.push((self.vector(DIMENSIONS), Goal::Within(self.below(50) as f64)));
                Filter::VectorRange(vectors.len() - 1)
            }
            10..13 => Filter::And((0..2).map(|_| self.filter(depth - 1, vectors)).collect()),
            13..16 => Filter::Or((0..self.below(4)).map(|_| self.filter(depth - 1, vectors)).collect()),
            16 => Filter::Not(self.filter(depth - 1, vectors).into()),
            17 => Filter::Optional(self.filter(depth - 1, vectors).into()),
            _ => Filter::Weighted(self.pick(&[0.5, 4.0]), self.filter(depth - 1, vectors).into()),
        }
    }

    pub fn search(&mut self) -> Search {
        let mut vectors = Vec::new();
        let filter = self.filter(3, &mut vectors);
        if self.one_in(3) {
            let goal = Goal::Nearest { count: self.pick(&[0, 1, 2, 5, 30]), ef_runtime: 10 };
            vectors.push((self.vector(DIMENSIONS), goal));
        }
        Search { filter, vectors, distance_max: self.pick(&[20.0, f64::INFINITY, f64::INFINITY]) }
    }
}

//! Okapi BM25, with counts of the whole cluster, so that a score does not depend on where its key is.

use super::evaluation::{Evaluation, operands};
use super::terms::Terms;
use crate::query::{Filter, Pattern};
use crate::schema::{FieldKind, Schema};
use crate::{DocumentNo, FieldNo};
use roaring::RoaringBitmap;

const K1: f64 = 1.2;
const B: f64 = 0.75;

/// What scores need to know about all documents.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Statistics {
    pub documents: u64,
    /// The words in all their TEXT fields.
    pub length: u64,
    /// For each word of the query that scores, how many documents have it.
    pub frequencies: Vec<u64>,
}

impl Statistics {
    pub fn add(&mut self, other: &Self) {
        self.documents = self.documents.saturating_add(other.documents);
        self.length = self.length.saturating_add(other.length);
        self.frequencies.resize(self.frequencies.len().max(other.frequencies.len()), 0);
        self.frequencies.iter_mut().zip(&other.frequencies).for_each(|(sum, more)| *sum = sum.saturating_add(*more));
    }
}

/// The words that score, each with its fields and alternatives.
pub fn words(filter: &Filter) -> Vec<(&[FieldNo], &[Pattern])> {
    match filter {
        Filter::Not(_) => Vec::new(),
        Filter::Word { fields, pattern } => vec![(fields, std::slice::from_ref(pattern))],
        Filter::Phrase { fields, phrase } => phrase.words.iter().map(|word| (&**fields, &**word)).collect(),
        _ => operands(filter).iter().flat_map(words).collect(),
    }
}

fn text_fields(schema: &Schema) -> impl Iterator<Item = FieldNo> {
    let fields = schema.fields.iter().enumerate();
    fields.filter(|(_, field)| field.is_indexed && matches!(field.kind, FieldKind::Text { .. })).map(|(no, _)| no)
}

fn texts<'a>(evaluation: &Evaluation<'a>) -> Vec<&'a Terms> {
    text_fields(&evaluation.shard.schema).filter_map(|field| evaluation.shard.fields[field].terms()).collect()
}

fn length(texts: &[&Terms], no: DocumentNo) -> u64 {
    texts.iter().map(|terms| terms.of_document(no).len() as u64).sum()
}

pub fn statistics(evaluation: &Evaluation<'_>, filter: &Filter, visible: &RoaringBitmap) -> Statistics {
    let texts = texts(evaluation);
    let hidden: u64 = (evaluation.shard.documents.all() - visible).iter().map(|no| length(&texts, no)).sum();
    let frequency = |(fields, word)| evaluation.containing(fields, word).intersection_len(visible);
    Statistics {
        documents: visible.len(),
        length: texts.iter().map(|terms| terms.occurrences()).sum::<u64>() - hidden,
        frequencies: words(filter).into_iter().map(frequency).collect(),
    }
}

/// The scores of the matches of a filter, in their order; none if it has no words.
pub fn scores(
    evaluation: &mut Evaluation<'_>,
    filter: &Filter,
    matches: &RoaringBitmap,
    statistics: &Statistics,
) -> Vec<(DocumentNo, f64)> {
    if words(filter).is_empty() {
        return Vec::new();
    }
    let scores = matches.iter().map(|no| (no, 0.0)).collect();
    let mut scorer = Scorer { texts: texts(evaluation), evaluation, statistics, word: 0, scores };
    scorer.add(filter, matches, 1.0);
    scorer.scores
}

struct Scorer<'a, 'b> {
    evaluation: &'a mut Evaluation<'b>,
    texts: Vec<&'b Terms>,
    statistics: &'a Statistics,
    /// The position of the next word in [`words`].
    word: usize,
    scores: Vec<(DocumentNo, f64)>,
}

impl Scorer<'_, '_> {
    /// Only the parts of a query that a document matches add to its score.
    fn add(&mut self, filter: &Filter, matches: &RoaringBitmap, weight: f64) {
        match filter {
            Filter::And(all) => all.iter().for_each(|one| self.add(one, matches, weight)),
            Filter::Weighted(factor, one) => self.add(one, matches, weight * factor),
            Filter::Or(_) | Filter::Optional(_) => {
                for one in operands(filter).iter().filter(|one| !words(one).is_empty()) {
                    let matches = self.evaluation.matching(one, matches);
                    self.add(one, &matches, weight);
                }
            }
            _ => words(filter).into_iter().for_each(|(fields, word)| self.add_word(fields, word, matches, weight)),
        }
    }

    fn add_word(&mut self, fields: &[FieldNo], word: &[Pattern], matches: &RoaringBitmap, weight: f64) {
        let (evaluation, all) = (&*self.evaluation, self.statistics.documents.max(1) as f64);
        // The counts are from an earlier round, so they may lack these documents.
        let having = self.statistics.frequencies.get(self.word).map_or(0.0, |count| *count as f64).clamp(1.0, all);
        let rarity = libm::log(1.0 + (all - having + 0.5) / (having + 0.5));
        let average_length = self.statistics.length.max(1) as f64 / all;
        self.word += 1;
        let fields = Vec::from_iter(fields.iter().filter_map(|no| match evaluation.shard.schema.fields[*no].kind {
            FieldKind::Text { weight, .. } => Some((evaluation.terms(*no), evaluation.expand(*no, word), weight)),
            _ => None,
        }));
        let mut scores = self.scores.iter_mut();
        for no in matches.iter().take_while(|_| evaluation.has_time()) {
            let counts = fields.iter().map(|(terms, wanted, weight)| weight * common(terms.of_document(no), wanted));
            let count: f64 = counts.sum();
            let damping = K1 * (1.0 - B + B * length(&self.texts, no) as f64 / average_length);
            if let Some((_, score)) = scores.find(|(other, _)| *other == no) {
                *score += weight * rarity * count * (K1 + 1.0) / (count + damping);
            }
        }
    }
}

/// How many of a document's terms are wanted. Both lists are sorted.
fn common(terms: &[u32], wanted: &[u32]) -> f64 {
    let count = |term: &u32| terms.partition_point(|it| it <= term) - terms.partition_point(|it| it < term);
    match wanted.len() < terms.len() {
        true => wanted.iter().map(count).sum::<usize>() as f64,
        false => terms.iter().filter(|term| wanted.binary_search(term).is_ok()).count() as f64,
    }
}

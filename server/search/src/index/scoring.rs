//! Okapi BM25, with counts of the whole cluster, so that a score does not depend on where its key is.

use super::evaluation::{Evaluation, Scope};
use super::memo::SCORE;
use super::words::Lengths;
use crate::query::{Filter, Pattern};
use crate::schema::FieldKind;
use crate::{DocumentNo, FieldNo};
use roaring::RoaringBitmap;

const K1: f64 = 1.2;
const B: f64 = 0.75;
/// The cost of storing a score.
const FIGURE_COST: u64 = 100;

/// Corpus statistics for BM25.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Statistics {
    pub documents: u64,
    /// Total number of words in the TEXT fields of all documents.
    pub length: u64,
    /// The document frequency of each scored word of the query.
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
fn words(filter: &Filter) -> Vec<(&[FieldNo], &[Pattern])> {
    match filter {
        Filter::Not(_) => Vec::new(),
        Filter::Word { fields, pattern } => vec![(fields, std::slice::from_ref(pattern))],
        Filter::Phrase { fields, phrase } => phrase.words.iter().map(|word| (&**fields, &**word)).collect(),
        _ => filter.operands().iter().flat_map(words).collect(),
    }
}

fn lengths<'a>(scope: Scope<'a>) -> &'a Lengths {
    scope.shard.words.lengths.as_ref().expect("a query that scores has begun them")
}

pub fn statistics(evaluation: &Evaluation<'_>, visible: &RoaringBitmap) -> Statistics {
    let (scope, lengths) = (evaluation.scope, lengths(evaluation.scope));
    let hidden: u64 = (scope.shard.documents.all() - visible).iter().map(|no| lengths.of(no)).sum();
    let frequency = |(fields, word)| evaluation.containing(fields, word).intersection_len(visible);
    Statistics {
        documents: visible.len(),
        length: lengths.sum - hidden,
        frequencies: words(&scope.query.filter).into_iter().map(frequency).collect(),
    }
}

/// Adds the scores of these matches to the figures, if the query has words.
pub fn score(evaluation: &mut Evaluation<'_>, matches: &RoaringBitmap, statistics: &Statistics) {
    let Scope { query, meter, .. } = evaluation.scope;
    if query.has_words() && meter.afford(matches.len() * FIGURE_COST) {
        let scores = matches.iter().map(|no| (no, 0.0)).collect();
        let mut scorer = Scorer { evaluation, statistics, word: 0, scores };
        scorer.add(&query.filter, matches, 1.0);
        let scores = scorer.scores;
        evaluation.figures.extend(scores.into_iter().map(|(no, score)| ((no, SCORE), score)));
    }
}

struct Scorer<'a, 'b> {
    evaluation: &'a mut Evaluation<'b>,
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
                for one in filter.operands().iter().filter(|one| !words(one).is_empty()) {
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
        let Scope { shard, meter, .. } = evaluation.scope;
        let fields = Vec::from_iter(fields.iter().filter_map(|no| match shard.schema.fields[*no].kind {
            FieldKind::Text { weight, .. } => Some((evaluation.terms(*no), evaluation.expand(*no, word), weight)),
            _ => None,
        }));
        let cost: u64 = fields.iter().map(|(terms, ..)| terms.list_cost(shard.documents.len())).sum();
        if !meter.afford(matches.len() * cost) {
            return;
        }
        let (lengths, mut scores) = (lengths(evaluation.scope), self.scores.iter_mut());
        for no in matches {
            let counts =
                fields.iter().map(|(terms, wanted, weight)| weight * wanted.tails(terms.list(no)).count() as f64);
            let count: f64 = counts.sum();
            let damping = K1 * (1.0 - B + B * lengths.of(no) as f64 / average_length);
            if let Some((_, score)) = scores.find(|(other, _)| *other == no) {
                *score += weight * rarity * count * (K1 + 1.0) / (count + damping);
            }
        }
    }
}

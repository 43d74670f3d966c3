//! Whether a term matches a pattern, and a text a phrase.

use super::{Pattern, Phrase};
use crate::text::{self, StopWords};
use smallvec::{SmallVec, smallvec};

impl Pattern {
    /// `stems` is false in a field with NOSTEM.
    pub fn matches(&self, term: &[u8], stems: bool) -> bool {
        match self {
            Self::Exact(word) => term == word,
            Self::Stemmed { word, stem } => {
                // Stemming is slow, and rewrites at most the last two letters of what it keeps.
                let kept = &stem[..stem.len().saturating_sub(2)];
                term == word || stems && term.starts_with(kept) && *text::stem(term) == **stem
            }
            Self::Prefix(start) => term.starts_with(start),
            Self::Suffix(end) => term.ends_with(end),
            Self::Infix(part) => part.len() <= term.len() && memchr::memmem::find(term, part).is_some(),
            Self::Fuzzy(word, distance) => {
                !term.is_empty()
                    && word.len().abs_diff(term.len()) <= size_of::<char>() * usize::from(*distance)
                    && is_within(&String::from_utf8_lossy(word), &String::from_utf8_lossy(term), *distance)
            }
        }
    }
}

/// Whether the Levenshtein distance is at most `edits`. With three edits this makes at most 40 calls.
fn is_within(one: &str, other: &str, edits: u8) -> bool {
    let (mut one, mut other) = (one.chars(), other.chars());
    loop {
        let (one_before, other_before) = (one.as_str(), other.as_str());
        match (one.next(), other.next()) {
            (None, None) => return true,
            (left, right) if left == right => {}
            _ if edits == 0 => return false,
            _ => {
                return is_within(one.as_str(), other.as_str(), edits - 1)
                    || is_within(one_before, other.as_str(), edits - 1)
                    || is_within(one.as_str(), other_before, edits - 1);
            }
        }
    }
}

impl Phrase {
    /// Reads the text once, and tests each word at most once against each pattern. Stop words take no position.
    pub fn occurs_in(&self, text: &[u8], stop_words: &StopWords, stems: bool) -> bool {
        let Some(last) = self.words.len().checked_sub(1) else { return false };
        // In order: the latest start of a match of the phrase up to each word. Otherwise: where each was last seen.
        let mut starts: SmallVec<[Option<usize>; 8]> = smallvec![None; self.words.len()];
        for (position, term) in text::words(text, stop_words).enumerate() {
            let is_near = |start: Option<usize>, place: usize| {
                start.is_some_and(|start| (position - start).saturating_sub(place) <= self.slop as usize)
            };
            for (place, patterns) in self.words.iter().enumerate().rev() {
                let start = if self.is_in_order && place > 0 { starts[place - 1] } else { Some(position) };
                if is_near(start, place) && patterns.iter().any(|pattern| pattern.matches(&term, stems)) {
                    starts[place] = start;
                }
            }
            if starts[last].is_some() && (self.is_in_order || starts.iter().all(|&start| is_near(start, last))) {
                return true;
            }
        }
        false
    }
}

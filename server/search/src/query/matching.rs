//! Whether a term matches a pattern, and the words of a text a phrase.

use super::{Glob, Pattern, Phrase};
use crate::text;
use smallvec::SmallVec;

impl Pattern {
    /// Whether finding the matching terms takes a dictionary scan instead of a lookup.
    pub fn is_broad(&self) -> bool {
        !matches!(self, Self::Exact(_) | Self::Stemmed { .. })
    }

    /// The estimated nanoseconds of [`Self::matches`].
    pub fn cost(&self) -> u64 {
        match self {
            Self::Exact(_) | Self::Stemmed { .. } | Self::Prefix(_) | Self::Suffix(_) => 5,
            Self::Infix(_) | Self::Wildcard(_) => 40,
            Self::Fuzzy(_, distance) => 80 * u64::from(*distance),
        }
    }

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
            Self::Wildcard(parts) => fits(parts, term),
        }
    }
}

/// The text without its first UTF-8 character. An invalid byte counts as one character.
fn after_character(text: &[u8]) -> Option<&[u8]> {
    let rest = text.get(1..)?;
    Some(&rest[rest.iter().take(3).take_while(|byte| text[0] >= 0xC0 && **byte & 0xC0 == 0x80).count()..])
}

/// Glob matching. It backtracks only to the latest `*`, so the time is at most the product of the lengths.
fn fits(mut parts: &[Glob], mut text: &[u8]) -> bool {
    let mut retry: Option<(&[Glob], &[u8])> = None;
    loop {
        let rest = match parts.first() {
            None if text.is_empty() => return true,
            None => None,
            Some(Glob::Byte(byte)) => text.strip_prefix(&[*byte]),
            Some(Glob::One) => after_character(text),
            Some(Glob::Any) => Some(retry.insert((&parts[1..], text)).1),
        };
        (parts, text) = match (rest, retry.and_then(|(parts, text)| Some((parts, after_character(text)?)))) {
            (Some(rest), _) => (&parts[1..], rest),
            (None, Some(next)) => *retry.insert(next),
            (None, None) => return false,
        };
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
    /// Whether the phrase occurs among `words`, which come with their positions in the text. `fits` tells whether a
    /// word matches a given position of the phrase. Words that match no position may be left out.
    #[inline]
    pub fn occurs_among<T>(&self, words: impl Iterator<Item = (usize, T)>, fits: impl Fn(usize, &T) -> bool) -> bool {
        let Some(last) = self.words.len().checked_sub(1) else { return false };
        // For each phrase word: the latest start of a match up to it or, if order is ignored, its latest position.
        let mut starts: SmallVec<Option<usize>, 8> = smallvec::from_elem(None, self.words.len());
        for (position, term) in words {
            let is_near = |start: Option<usize>, place: usize| {
                start.is_some_and(|start| (position - start).saturating_sub(place) <= self.slop as usize)
            };
            for place in (0..=last).rev() {
                let start = if self.is_in_order && place > 0 { starts[place - 1] } else { Some(position) };
                if is_near(start, place) && fits(place, &term) {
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

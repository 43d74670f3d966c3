//! How text becomes terms: word boundaries, escapes, case folding, stop words and stems.

use rust_stemmers::{Algorithm, Stemmer};
use std::borrow::Cow;
use std::ops::RangeInclusive;

/// The lengths of words that are stemmed. Shorter and longer words are left unchanged.
const STEMMED_BYTES: RangeInclusive<usize> = 4..=64;
/// Maximum bytes of input that an error message quotes.
const EXCERPT_BYTES_MAX: usize = 40;

/// The words that are too common to be indexed. The default is Redis's list for English.
#[derive(Debug, Clone, Default)]
pub struct StopWords(Option<Vec<Vec<u8>>>);

impl StopWords {
    pub fn new(words: &[&[u8]]) -> Self {
        let mut words: Vec<_> = words.iter().map(|word| fold(word).into_owned()).collect();
        words.sort_unstable();
        words.dedup();
        Self(Some(words))
    }

    /// The sorted words, unless they are the default.
    pub fn custom(&self) -> Option<&[Vec<u8>]> {
        self.0.as_deref()
    }

    /// Whether a folded word is a stop word.
    #[rustfmt::skip]
    pub fn contains(&self, word: &[u8]) -> bool {
        match &self.0 {
            Some(words) => words.binary_search_by(|it| it.as_slice().cmp(word)).is_ok(),
            None => matches!(
                word,
                b"a" | b"an" | b"and" | b"are" | b"as" | b"at" | b"be" | b"but" | b"by" | b"for" | b"if" | b"in"
                    | b"into" | b"is" | b"it" | b"no" | b"not" | b"of" | b"on" | b"or" | b"such" | b"that" | b"the"
                    | b"their" | b"then" | b"there" | b"these" | b"they" | b"this" | b"to" | b"was" | b"will" | b"with"
            ),
        }
    }
}

/// Byte classes: a word byte that is already folded, one that may need case folding, and an escape. Separators are 0.
const PLAIN: u8 = 1;
const UNFOLDED: u8 = 2;
const ESCAPE: u8 = 4;
static CLASSES: [u8; 256] = {
    let (mut classes, mut byte) = ([0; 256], 0);
    while byte < classes.len() {
        classes[byte] = match byte as u8 {
            b'a'..=b'z' | b'0'..=b'9' | b'_' => PLAIN,
            b'A'..=b'Z' | 0x80.. => UNFOLDED,
            b'\\' => ESCAPE,
            _ => 0,
        };
        byte += 1;
    }
    classes
};

/// The length of the word with which `text` begins, and the classes of its bytes. A backslash makes the next byte a
/// part of it.
#[inline]
fn first_word(text: &[u8]) -> (usize, u8) {
    let (mut length, mut classes) = (0, 0);
    while length < text.len() {
        let class = CLASSES[usize::from(text[length])];
        if class == 0 || class == ESCAPE && length + 1 == text.len() {
            break;
        }
        length += 1 + usize::from(class == ESCAPE);
        classes |= class;
    }
    (length, classes)
}

pub(crate) fn word_length(text: &[u8]) -> usize {
    first_word(text).0
}

pub(crate) fn starts_with_word(text: &[u8]) -> bool {
    word_length(&text[..text.len().min(2)]) > 0
}

pub(crate) fn unescape(text: &[u8]) -> Cow<'_, [u8]> {
    if !text.contains(&b'\\') {
        return Cow::Borrowed(text);
    }
    let (mut bytes, mut plain) = (text.iter().copied(), Vec::with_capacity(text.len()));
    while let Some(byte) = bytes.next() {
        plain.push(if byte == b'\\' { bytes.next().unwrap_or(byte) } else { byte });
    }
    Cow::Owned(plain)
}

/// The words of a text, unescaped and folded, without stop words. A stop word that is the whole text is kept, since
/// such a text is an identifier: a country code, or a namespace of LangGraph.
pub fn words<'a>(text: &'a [u8], stop_words: &'a StopWords) -> impl Iterator<Item = Cow<'a, [u8]>> {
    let mut rest = text;
    std::iter::from_fn(move || {
        loop {
            let (length, classes) = first_word(rest);
            let written = rest.split_off(..length.max(1))?;
            let word = match classes {
                0 => continue,
                PLAIN => Cow::Borrowed(written),
                _ if classes & ESCAPE == 0 => fold(written),
                _ => Cow::Owned(fold(&unescape(written)).into_owned()),
            };
            if written.len() == text.len() || !stop_words.contains(&word) {
                return Some(word);
            }
        }
    })
}

/// The text in lower case. Bytes that are not UTF-8 stay as they are.
pub fn fold(text: &[u8]) -> Cow<'_, [u8]> {
    if text.is_ascii() {
        return if text.iter().any(u8::is_ascii_uppercase) { text.to_ascii_lowercase().into() } else { text.into() };
    }
    let mut folded = Vec::with_capacity(text.len());
    for chunk in text.utf8_chunks() {
        for letter in chunk.valid().chars().flat_map(char::to_lowercase) {
            // The capital sigma has two lower-case forms.
            let letter = if letter == 'ς' { 'σ' } else { letter };
            folded.extend_from_slice(letter.encode_utf8(&mut [0; 4]).as_bytes());
        }
        folded.extend_from_slice(chunk.invalid());
    }
    Cow::Owned(folded)
}

/// The English stem of a folded word. An identifier with digits or punctuation is its own stem.
pub fn stem(word: &[u8]) -> Cow<'_, [u8]> {
    let letters = STEMMED_BYTES.contains(&word.len()).then(|| str::from_utf8(word).ok()).flatten();
    let Some(letters) = letters.filter(|it| it.chars().all(char::is_alphabetic)) else { return word.into() };
    match Stemmer::create(Algorithm::English).stem(letters) {
        Cow::Borrowed(stem) => stem.as_bytes().into(),
        Cow::Owned(stem) => stem.into_bytes().into(),
    }
}

/// A decimal number or an infinity, but never NaN.
pub(crate) fn number(text: &[u8]) -> Option<f64> {
    str::from_utf8(text).ok()?.parse().ok().filter(|number: &f64| !number.is_nan())
}

pub(crate) fn count(text: &[u8]) -> Option<usize> {
    str::from_utf8(text).ok()?.parse().ok()
}

/// The beginning of some input, without control characters, for an error.
pub(crate) fn excerpt(input: &[u8]) -> String {
    let shown = String::from_utf8_lossy(&input[..input.len().min(EXCERPT_BYTES_MAX)]);
    shown.replace(char::is_control, "?") + if input.len() > EXCERPT_BYTES_MAX { "..." } else { "" }
}

/// An argument in upper case, to be compared with keywords. It is safe to repeat in an error.
pub(crate) fn keyword(argument: &[u8]) -> String {
    excerpt(argument).to_ascii_uppercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_divided_into_words() {
        for (text, expected) in [
            ("The quick-brown...FOX, a_b\r\n3.5", "quick/brown/fox/a_b/3/5"),
            (r"Users\.1\ x a\\ b\", r"users.1 x/a\/b"),
            ("ÄRGER ΟΔΟΣ οδος", "ärger/οδοσ/οδοσ"),
            ("IT", "it"),
            ("it is", ""),
            ("", ""),
        ] {
            let stop_words = StopWords::default();
            let found: Vec<_> = words(text.as_bytes(), &stop_words).collect();
            assert_eq!(found.join(&b'/'), expected.as_bytes(), "{text}");
        }
        assert!(words(b"the foo A\xff", &StopWords::new(&[b"FOO"])).eq([&b"the"[..], b"a\xff"]));
    }

    #[test]
    fn identifiers_are_not_stemmed() {
        for (word, expected) in [("running", "run"), ("its", "its"), ("u.memories", "u.memories")] {
            assert_eq!(stem(word.as_bytes()), expected.as_bytes());
        }
    }
}

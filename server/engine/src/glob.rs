//! The patterns of KEYS and SCAN MATCH, as Redis matches them (`stringmatchlen`).
//!
//! `*` stands for any bytes, `?` for any one byte, `[abc]` `[a-z]` `[^a]` for one byte of a class, and `\` takes the
//! next byte literally. Redis's special cases hold, too: an unclosed class runs to the end of the pattern, a range may
//! be written backwards, and its bounds compare as signed bytes (as `char` is on x86-64).
//!
//! Redis tries every position for every `*`. Here a pattern is split at its stars once, and each part between two stars
//! is matched where it first occurs, which gives the same result. The search for a part passes over the text only once.

use smallvec::SmallVec;
use std::borrow::Cow;

/// Whether the whole of `text` matches the whole of `pattern`. To match many texts, keep a [`Glob`].
pub fn matches(pattern: &[u8], text: &[u8]) -> bool {
    Glob::new(pattern).matches(text)
}

/// A parsed pattern, to be matched with many texts.
pub struct Glob<'a> {
    /// What the text must begin with; the whole pattern if it has no `*`.
    first: Segment<'a>,
    /// The parts between two stars, in order; none of them is empty.
    between: Vec<Search<'a>>,
    /// What the text must end with, after the last `*`.
    last: Option<Segment<'a>>,
}

impl<'a> Glob<'a> {
    /// Parses a pattern. Any bytes are a valid one.
    pub fn new(pattern: &'a [u8]) -> Self {
        let (first, mut rest) = Segment::read(pattern);
        let (mut between, mut last) = (Vec::new(), None);
        while rest.first() == Some(&b'*') {
            let (segment, after) = Segment::read(&rest[1..]);
            if let Some(segment) = last.replace(segment).filter(|segment: &Segment<'_>| segment.len() > 0) {
                between.push(Search::new(segment));
            }
            rest = after;
        }
        Self { first, between, last }
    }

    /// Whether it matches the whole of `text`.
    pub fn matches(&self, text: &[u8]) -> bool {
        let Some(last) = &self.last else { return text.len() == self.first.len() && self.first.is(text) };
        // Redis does not look at the pattern if the text is empty, so not even `*` matches then.
        if text.is_empty() || text.len() < self.first.len() + last.len() {
            return false;
        }
        let (start, rest) = text.split_at(self.first.len());
        let (mut rest, end) = rest.split_at(rest.len() - last.len());
        self.first.is(start)
            && last.is(end)
            && self.between.iter().all(|search| match search.end_in(rest) {
                Some(end) => {
                    rest = &rest[end..];
                    true
                }
                None => false,
            })
    }
}

/// A part of a pattern without `*`. It matches as many bytes as it has elements.
enum Segment<'a> {
    /// These bytes.
    Bytes(Cow<'a, [u8]>),
    /// One class of bytes for each position.
    Classes(Vec<Class>),
}

/// A set of bytes, one bit each.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Class([u64; 4]);

impl Class {
    const NONE: Self = Self([0; 4]);
    const ALL: Self = Self([u64::MAX; 4]);

    fn of(byte: u8) -> Self {
        let mut class = Self::NONE;
        class.add(byte);
        class
    }

    fn add(&mut self, byte: u8) {
        self.0[usize::from(byte / 64)] |= 1 << (byte % 64);
    }

    fn has(self, byte: u8) -> bool {
        self.0[usize::from(byte / 64)] >> (byte % 64) & 1 == 1
    }

    /// The class that `pattern` begins with, and its width, brackets included.
    fn read(pattern: &[u8]) -> (Self, usize) {
        let negated = pattern.get(1) == Some(&b'^');
        let (mut class, mut at) = (Self::NONE, if negated { 2 } else { 1 });
        loop {
            match pattern[at.min(pattern.len())..] {
                [] => break,
                [b'\\', escaped, ..] => {
                    class.add(escaped);
                    at += 2;
                }
                [b']', ..] => {
                    at += 1;
                    break;
                }
                [low, b'-', high, ..] => {
                    let (low, high) = (low.cast_signed(), high.cast_signed());
                    (low.min(high)..=low.max(high)).for_each(|byte| class.add(byte.cast_unsigned()));
                    at += 3;
                }
                [literal, ..] => {
                    class.add(literal);
                    at += 1;
                }
            }
        }
        (if negated { Self(class.0.map(|bits| !bits)) } else { class }, at.min(pattern.len()))
    }
}

impl<'a> Segment<'a> {
    /// Reads up to the next `*`, and returns the rest of the pattern from there on.
    fn read(pattern: &'a [u8]) -> (Self, &'a [u8]) {
        let plain = pattern.iter().position(|byte| matches!(byte, b'*' | b'?' | b'[' | b'\\')).unwrap_or(pattern.len());
        if pattern.get(plain).is_none_or(|byte| *byte == b'*') {
            return (Self::Bytes(Cow::Borrowed(&pattern[..plain])), &pattern[plain..]);
        }
        let (mut bytes, mut classes, mut rest) = (pattern[..plain].to_vec(), None, &pattern[plain..]);
        loop {
            let (class, width) = match *rest {
                [] | [b'*', ..] => break,
                [b'?', ..] => (Class::ALL, 1),
                [b'[', ..] => Class::read(rest),
                [b'\\', byte, ..] | [byte, ..] => {
                    let width = if rest[0] == b'\\' && rest.len() > 1 { 2 } else { 1 };
                    match &mut classes {
                        None => bytes.push(byte),
                        Some(classes) => Vec::push(classes, Class::of(byte)),
                    }
                    rest = &rest[width..];
                    continue;
                }
            };
            classes.get_or_insert_with(|| bytes.iter().map(|byte| Class::of(*byte)).collect()).push(class);
            rest = &rest[width..];
        }
        (classes.map_or(Self::Bytes(Cow::Owned(bytes)), Self::Classes), rest)
    }

    fn len(&self) -> usize {
        match self {
            Self::Bytes(bytes) => bytes.len(),
            Self::Classes(classes) => classes.len(),
        }
    }

    /// Whether it matches `text`, which must have the same length.
    fn is(&self, text: &[u8]) -> bool {
        match self {
            Self::Bytes(bytes) => **bytes == *text,
            Self::Classes(classes) => classes.iter().zip(text).all(|(class, byte)| class.has(*byte)),
        }
    }
}

/// A non-empty segment, prepared for searching.
enum Search<'a> {
    /// Knuth, Morris and Pratt (1977): for each prefix of the bytes, the length of the longest shorter prefix that it
    /// ends with.
    Bytes(Cow<'a, [u8]>, Vec<u32>),
    /// Baeza-Yates and Gonnet (1992): for each byte, a row of words with a bit for each position at which it may occur.
    Classes { length: usize, words: usize, places: Vec<u64> },
}

impl<'a> Search<'a> {
    fn new(segment: Segment<'a>) -> Self {
        match segment {
            Segment::Bytes(bytes) => {
                let mut ends = vec![0; bytes.len()];
                for at in 1..bytes.len() {
                    ends[at] = advance_prefix(&bytes, &ends, ends[at - 1], bytes[at]);
                }
                Self::Bytes(bytes, ends)
            }
            Segment::Classes(classes) => {
                let words = classes.len().div_ceil(64);
                let mut places = vec![0; 256 * words];
                for (at, class) in classes.iter().enumerate() {
                    for byte in (0..=u8::MAX).filter(|byte| class.has(*byte)) {
                        places[usize::from(byte) * words + at / 64] |= 1 << (at % 64);
                    }
                }
                Self::Classes { length: classes.len(), words, places }
            }
        }
    }

    /// Where the first match in `text` ends.
    fn end_in(&self, text: &[u8]) -> Option<usize> {
        let matched = match self {
            Self::Bytes(bytes, ends) => {
                let mut matched = 0;
                text.iter().position(|byte| {
                    matched = advance_prefix(bytes, ends, matched, *byte);
                    matched as usize == bytes.len()
                })
            }
            Self::Classes { length, words, places } => {
                // One bit for each prefix of the segment that the text read so far ends with.
                let mut matched: SmallVec<u64, 1> = smallvec::from_elem(0, *words);
                text.iter().position(|byte| {
                    let mut carry = 1;
                    for (word, places) in matched.iter_mut().zip(&places[usize::from(*byte) * words..]) {
                        let shifted = *word << 1 | carry;
                        carry = *word >> 63;
                        *word = shifted & places;
                    }
                    matched[(length - 1) / 64] >> ((length - 1) % 64) & 1 == 1
                })
            }
        };
        matched.map(|at| at + 1)
    }
}

/// Length of the prefix of `bytes` that matches after one more byte, if `matched` bytes did before it.
fn advance_prefix(bytes: &[u8], ends: &[u32], mut matched: u32, byte: u8) -> u32 {
    while bytes.get(matched as usize) != Some(&byte) {
        if matched == 0 {
            return 0;
        }
        matched = ends[matched as usize - 1];
    }
    matched + 1
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Matches one byte against the element at the head of `pattern` and returns the element's width.
    fn step(pattern: &[u8], byte: u8) -> Option<usize> {
        match *pattern {
            [] => None,
            [b'?', ..] => Some(1),
            [b'[', ..] => class(pattern, byte),
            [b'\\', escaped, ..] => (escaped == byte).then_some(2),
            [literal, ..] => (literal == byte).then_some(1),
        }
    }

    /// Matches one byte against the class that `pattern` begins with and returns its width, brackets included.
    fn class(pattern: &[u8], byte: u8) -> Option<usize> {
        let negated = pattern.get(1) == Some(&b'^');
        let mut at = if negated { 2 } else { 1 };
        let mut matched = false;
        loop {
            match pattern[at.min(pattern.len())..] {
                [] => break,
                [b'\\', escaped, ..] => {
                    matched |= escaped == byte;
                    at += 2;
                }
                [b']', ..] => {
                    at += 1;
                    break;
                }
                [low, b'-', high, ..] => {
                    let (low, high, byte) = (low.cast_signed(), high.cast_signed(), byte.cast_signed());
                    matched |= (low.min(high)..=low.max(high)).contains(&byte);
                    at += 3;
                }
                [literal, ..] => {
                    matched |= literal == byte;
                    at += 1;
                }
            }
        }
        (matched != negated).then_some(at)
    }

    /// Redis's own algorithm, step by step, without its shortcut for earlier stars.
    fn recursive(mut pattern: &[u8], mut text: &[u8]) -> bool {
        while !pattern.is_empty() && !text.is_empty() {
            if pattern[0] == b'*' {
                while pattern.get(1) == Some(&b'*') {
                    pattern = &pattern[1..];
                }
                return pattern.len() == 1 || (0..text.len()).any(|from| recursive(&pattern[1..], &text[from..]));
            }
            let Some(width) = step(pattern, text[0]) else { return false };
            pattern = &pattern[width..];
            text = &text[1..];
            if text.is_empty() {
                while pattern.first() == Some(&b'*') {
                    pattern = &pattern[1..];
                }
            }
        }
        pattern.is_empty() && text.is_empty()
    }

    #[test]
    fn patterns_match_as_in_redis() {
        let yes: &[(&str, &str)] = &[
            ("h?llo", "hello"),
            ("h*llo", "hllo"),
            ("h[ae]llo", "hallo"),
            ("h[^e]llo", "hallo"),
            ("h[a-b]llo", "hbllo"),
            ("h[b-a]llo", "hallo"),
            (r"h\?llo", "h?llo"),
            (r"a[\]]b", "a]b"),
            ("a[bc", "ac"),
            ("a[^", "ax"),
            ("[a-]", "]"),
            ("*", "x"),
            ("a**", "a"),
            ("", ""),
            (r"a\", r"a\"),
            ("*a*b*c", "xxaxxbxxbcc"),
        ];
        for (pattern, text) in yes {
            assert!(matches(pattern.as_bytes(), text.as_bytes()), "{pattern} {text}");
        }
        let no: &[(&str, &str)] = &[
            ("h[^e]llo", "hello"),
            ("h?llo", "hllo"),
            ("*", ""),
            ("a[", "a"),
            ("a[", "ab"),
            ("a[]", "a]"),
            ("hello", "hell"),
            ("hell", "hello"),
            (r"\*", "x"),
        ];
        for (pattern, text) in no {
            assert!(!matches(pattern.as_bytes(), text.as_bytes()), "{pattern} {text}");
        }
    }

    #[test]
    fn many_stars_do_not_explode() {
        let pattern = b"*a".repeat(500);
        let text = [b"a".repeat(400), b"b".to_vec()].concat();
        assert!(!matches(&pattern, &text));
    }

    /// Tried at every position, these would take billions of steps.
    #[test]
    fn long_patterns_are_looked_for_in_one_pass() {
        let text = vec![b'a'; 1 << 17];
        let bytes = [b"*", &text[..1 << 16], b"b*"].concat();
        assert!(!matches(&bytes, &text));
        let classes = [b"*", &[b'?'; 1000][..], b"b*"].concat();
        assert!(!matches(&classes, &text));
        assert!(matches(&classes, &[&text[..], b"bc"].concat()));
    }

    proptest! {
        #[test]
        fn it_agrees_with_backtracking(pattern in r"[ab*?\[\]^\\-]{0,12}", text in r"[ab\]^-]{0,12}") {
            prop_assert_eq!(matches(pattern.as_bytes(), text.as_bytes()),
                            recursive(pattern.as_bytes(), text.as_bytes()));
        }

        /// Segments longer than a machine word, which overlap themselves.
        #[test]
        fn long_segments_are_found(segment in r"[ab?]{60,140}", before in "[ab]{0,200}", after in "[ab]{0,80}", found: bool) {
            let pattern = format!("*{segment}*b");
            let within = if found { segment.replace('?', "a") } else { String::new() };
            let text = format!("{before}{within}{after}b");
            let text = text.as_bytes();
            let tried = (0..text.len()).any(|from| {
                let rest = &text[from..text.len() - 1];
                rest.len() >= segment.len() && segment.bytes().zip(rest).all(|(one, other)| one == b'?' || one == *other)
            });
            prop_assert_eq!(matches(pattern.as_bytes(), text), tried);
            prop_assert!(tried || !found);
        }

        #[test]
        fn any_bytes_are_a_pattern(pattern: Vec<u8>, text: Vec<u8>) {
            matches(&pattern, &text);
        }
    }
}

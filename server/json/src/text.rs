//! Scans canonical text. It is valid, so nothing is checked here.

/// The position after the string whose opening quote is at `at`.
#[inline]
pub(crate) fn string_end(text: &[u8], mut at: usize) -> usize {
    /// Most strings end before `memchr` has paid for its call.
    const SHORT_BYTES: usize = 24;
    let short = at + SHORT_BYTES;
    at += 1;
    loop {
        if at >= short {
            at += memchr::memchr2(b'"', b'\\', &text[at..]).expect("a string is closed");
        }
        match text[at] {
            b'"' => return at + 1,
            b'\\' => at += 2,
            _ => at += 1,
        }
    }
}

/// The position after the value that begins at `at`.
fn value_end(text: &[u8], mut at: usize) -> usize {
    match text[at] {
        b'"' => return string_end(text, at),
        b'[' | b'{' => {}
        _ => return text[at..].iter().position(|byte| *byte == b',').map_or(text.len(), |length| at + length),
    }
    let mut depth = 0usize;
    loop {
        match text[at] {
            b'"' => at = string_end(text, at) - 1,
            b'[' | b'{' => depth += 1,
            b']' | b'}' if depth == 1 => return at + 1,
            b']' | b'}' => depth -= 1,
            _ => {}
        }
        at += 1;
    }
}

#[inline]
pub(crate) fn is_container(value: &[u8]) -> bool {
    matches!(value[0], b'[' | b'{')
}

/// The positions of an element of an array, or of a key and its value.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Span {
    pub start: usize,
    pub value: usize,
    pub end: usize,
}

impl Span {
    /// The key with its quotes; empty in an array.
    #[inline]
    pub fn key(self, text: &[u8]) -> &[u8] {
        &text[self.start..self.value.saturating_sub(1).max(self.start)]
    }
}

/// Consecutive members of an array or object, with commas between them and no brackets around them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Run<'a> {
    pub text: &'a [u8],
    pub is_object: bool,
}

impl<'a> Run<'a> {
    /// The members of an array or object.
    #[inline]
    pub fn inside(container: &'a [u8]) -> Self {
        Self { text: &container[1..container.len() - 1], is_object: container[0] == b'{' }
    }

    /// The member that begins at `start`, unless the run ends there.
    #[inline]
    pub fn span_at(self, start: usize) -> Option<Span> {
        (start < self.text.len()).then(|| {
            let value = if self.is_object { string_end(self.text, start) + 1 } else { start };
            Span { start, value, end: value_end(self.text, value) }
        })
    }

    #[inline]
    pub fn spans(self) -> impl Iterator<Item = Span> + 'a {
        let mut start = 0;
        std::iter::from_fn(move || self.span_at(start).inspect(|span| start = span.end + 1))
    }

    /// Where the member with this key begins. Its value is not scanned.
    pub fn find_key(self, key: &[u8]) -> Option<usize> {
        let mut start = 0;
        // A key ends at its closing quote, so none is the prefix of another.
        while !self.text.get(start..)?.starts_with(key) {
            start = self.span_at(start)?.end + 1;
        }
        Some(start)
    }

    /// Where the member at this index begins.
    pub fn find_index(self, index: usize) -> Option<usize> {
        let start = (0..index).try_fold(0, |start, _| Some(self.span_at(start)?.end + 1))?;
        (start < self.text.len()).then_some(start)
    }
}

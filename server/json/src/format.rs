//! The INDENT, NEWLINE and SPACE options of JSON.GET.

use crate::text::string_end;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Format<'a> {
    /// Begins a line, once for each level.
    pub indent: &'a [u8],
    pub newline: &'a [u8],
    /// Follows a colon.
    pub space: &'a [u8],
}

impl Format<'_> {
    /// Formats canonical text. `None` if the result would be longer than `bytes_max`.
    pub fn apply(&self, text: &[u8], bytes_max: usize) -> Option<Vec<u8>> {
        let (mut out, mut at, mut depth) = (Vec::with_capacity(text.len()), 0, 0);
        let break_line = |out: &mut Vec<u8>, depth: usize| {
            (out.len() + self.newline.len() + depth * self.indent.len() <= bytes_max).then(|| {
                out.extend_from_slice(self.newline);
                (0..depth).for_each(|_| out.extend_from_slice(self.indent));
            })
        };
        while at < text.len() {
            let end = match text[at..] {
                [b'"', ..] => string_end(text, at),
                [b'[', b']', ..] | [b'{', b'}', ..] => at + 2,
                _ => at + 1,
            };
            let token = &text[at..end];
            if matches!(token, b"]" | b"}") {
                depth -= 1;
                break_line(&mut out, depth)?;
            }
            out.extend_from_slice(token);
            depth += usize::from(matches!(token, b"[" | b"{"));
            match token {
                b"[" | b"{" | b"," => break_line(&mut out, depth)?,
                b":" => out.extend_from_slice(self.space),
                _ => {}
            }
            at = end;
        }
        (out.len() <= bytes_max).then_some(out)
    }
}

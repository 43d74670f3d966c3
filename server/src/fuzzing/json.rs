//! JSON and JSONPath: a text is refused, or its canonical form has the same value and stays as it is. A path selects
//! the same from text and from pages, and both agree after the matches are changed. The input is a path, a line break,
//! and a text. As BSON, it is refused or gives valid text.

use larder_json::{Change, Dialect, Document, FloatType, Format, INLINE_BYTES_MAX, Match, Parsed, Path, Value};

pub(super) fn run(input: &[u8]) {
    if let Ok(text) = larder_json::from_bson(input) {
        Parsed::new(&text).expect("valid text");
    }
    let (path, text) = memchr::memchr(b'\n', input).map_or((input, &b"0"[..]), |at| (&input[..at], &input[at + 1..]));
    let (path, Ok(parsed)) = (Path::parse(path), Parsed::new(text)) else { return };
    let canonical = |text: &[u8]| Parsed::new(text).expect("valid text").text;
    assert_eq!(canonical(&parsed.text), parsed.text);
    // serde_json's own values have one level less, and treat some keys specially.
    if let Ok(tree) = serde_json::from_slice::<serde_json::Value>(text)
        && !parsed.text.contains(&b'$')
    {
        assert_eq!(serde_json::from_slice::<serde_json::Value>(&parsed.text).ok(), Some(tree));
    }
    let formatted = Format { indent: b"\t", newline: b"\n", space: b" " }.apply(&parsed.text, usize::MAX);
    assert_eq!(canonical(&formatted.expect("there is no limit")), parsed.text);
    if let Ok(rounded) = Parsed::with_floats(text, FloatType::named(b"FP16")) {
        assert_eq!(canonical(&rounded.text), rounded.text);
    }
    if let Ok(path) = path {
        let path = path.in_dialect(if input.len().is_multiple_of(5) { Dialect::Third } else { Dialect::Current });
        // Enough copies for an index of pages.
        let copies = (0..(3 * INLINE_BYTES_MAX / (parsed.text.len() + 6)).min(200)).map(|at| format!("\"k{at}\":"));
        let members: Vec<_> = copies.map(|key| [key.as_bytes(), &parsed.text].concat()).collect();
        for text in [&parsed.text, &[b"{", &members.join(&b',')[..], b"}"].concat()] {
            change_matches(&path, text, &parsed, input.len());
        }
    }
}

fn change_matches(path: &Path, text: &[u8], value: &Parsed, choice: usize) {
    let mut document = Document::new(text, [0; 16]);
    let shown = |root| path.select(root).map(|all| all.into_iter().map(|it| (it.at, it.value.text_bytes())).collect());
    assert_eq!(shown(document.root()) as Result<Vec<_>, _>, shown(Value::of_canonical(text)));
    let (matches, mut changes) = (path.select(Value::of_canonical(text)).unwrap_or_default(), Vec::new());
    for (found, within) in Match::group(matches).into_iter().take(50) {
        match choice % 3 {
            0 if found.at.depth() > 0 => changes.push(Change::remove(found.at, 1)),
            1 if within.len() > 1 => {
                let merged = larder_json::merge_nested(&found, &within[..within.len().min(8)], value.value(), [0; 16]);
                changes.push(Change::replace(found.at, merged.expect("a small text")));
            }
            1 => larder_json::merge(found.at, found.value, value.value(), &mut changes).expect("few changes"),
            _ => changes.push(Change::replace(found.at, &value.text[..])),
        }
    }
    Change::order(&mut changes);
    let (mut changed, mut inverses) = (text.to_vec(), Vec::new());
    for change in changes.iter().take(200) {
        inverses.push(change.inverse(document.root()));
        changed = change.apply_to_text(&[], &changed);
        document.apply(change);
    }
    document.check();
    assert_eq!(document.root().text(), changed);
    inverses.iter().rev().for_each(|inverse| document.apply(inverse));
    assert_eq!(document.root().text(), text);
}

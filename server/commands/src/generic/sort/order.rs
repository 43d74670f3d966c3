//! The order of SORT, the same on every replica.

use crate::partial_sort::partial_sort;
use crate::sorted_set::score;
use larder_base::text::until_nul;
use larder_engine::CommandError;
use larder_keyspace::collections::listpack::{Element, Text};
use std::borrow::Cow;
use std::cmp::Ordering;
use std::ops::Range;

const NOT_A_NUMBER: CommandError = CommandError::text("ERR One or more scores can't be converted into double");

/// An element with its sort key.
struct SortItem<'a, W> {
    element: Element<'a>,
    weight: W,
}

/// Reads a weight as `strtod` does, up to the end of a C string. Leading white space is allowed, and an empty text is
/// 0.
fn number(text: &[u8]) -> Result<f64, CommandError> {
    let text = until_nul(text);
    if text.is_empty() {
        return Ok(0.0);
    }
    let blank = |byte: &u8| matches!(byte, b' ' | b'\t'..=b'\r');
    let start = text.iter().position(|byte| !blank(byte)).ok_or(NOT_A_NUMBER)?;
    score::parse(&text[start..]).ok_or(NOT_A_NUMBER)
}

fn compare_numbers(one: &SortItem<'_, f64>, other: &SortItem<'_, f64>) -> Ordering {
    let by_weight = one.weight.partial_cmp(&other.weight).unwrap_or(Ordering::Equal);
    by_weight.then_with(|| one.element.bytes(&mut Text::default()).cmp(other.element.bytes(&mut Text::default())))
}

fn compare_texts<T: Ord>(one: &SortItem<'_, T>, other: &SortItem<'_, T>) -> Ordering {
    one.weight.cmp(&other.weight)
}

fn directed<T>(descending: bool, compare: impl Fn(&T, &T) -> Ordering) -> impl Fn(&T, &T) -> Ordering {
    move |one, other| if descending { compare(one, other).reverse() } else { compare(one, other) }
}

fn elements<W>(weighed: Vec<SortItem<'_, W>>) -> Vec<Element<'_>> {
    weighed.into_iter().map(|weighed| weighed.element).collect()
}

/// Sorts elements by themselves: as numbers, or as bytes. Only the elements in the window are certain to be in their
/// places.
pub(super) fn by_themselves(
    elements: Vec<Element<'_>>,
    alpha: bool,
    descending: bool,
    window: Range<usize>,
) -> Result<Vec<Element<'_>>, CommandError> {
    if alpha {
        let weigh = |element| match element {
            Element::Bytes(bytes) => SortItem { element, weight: Cow::Borrowed(bytes) },
            Element::Integer(_) => SortItem { element, weight: Cow::Owned(element.to_vec()) },
        };
        let weighed = elements.into_iter().map(weigh).collect();
        return Ok(sort_window(weighed, window, directed(descending, compare_texts)));
    }
    let weigh = |element: Element<'_>| match element {
        // Rounds just as the element's text would be rounded: once, to 53 bits.
        Element::Integer(number) => Ok(number as f64),
        Element::Bytes(bytes) => number(bytes),
    };
    let weighed = elements.into_iter().map(|element| weigh(element).map(|weight| SortItem { element, weight }));
    Ok(sort_window(weighed.collect::<Result<_, _>>()?, window, directed(descending, compare_numbers)))
}

/// Sorts far enough that the elements in the window are in their final positions. Elements that compare equal are
/// identical, so their order does not matter.
fn sort_window<'a, W>(
    mut weighed: Vec<SortItem<'a, W>>,
    window: Range<usize>,
    compare: impl Fn(&SortItem<'a, W>, &SortItem<'a, W>) -> Ordering,
) -> Vec<Element<'a>> {
    let mut rest = &mut weighed[..];
    if window.end < rest.len() {
        rest = rest.select_nth_unstable_by(window.end, &compare).0;
    }
    if window.start > 0 && window.start < rest.len() {
        rest = rest.select_nth_unstable_by(window.start - 1, &compare).2;
    }
    rest.sort_unstable_by(compare);
    elements(weighed)
}

/// Sorts elements by what `weight` returns for them: as numbers, where a missing one is 0, or as bytes, where a missing
/// one comes first. Only the elements in the window are certain to be in their places.
pub(super) fn by_weights<'a>(
    elements: Vec<Element<'a>>,
    weight: impl Fn(&[u8]) -> Option<Cow<'a, [u8]>>,
    alpha: bool,
    descending: bool,
    window: Range<usize>,
) -> Result<Vec<Element<'a>>, CommandError> {
    let mut text = Text::default();
    if alpha {
        let weigh = |element: Element<'a>| SortItem { weight: weight(element.bytes(&mut text)), element };
        let weighed = elements.into_iter().map(weigh).collect();
        return Ok(sort(weighed, window, &directed(descending, compare_texts)));
    }
    let weigh = |element: Element<'a>| {
        let weight = weight(element.bytes(&mut text)).map_or(Ok(0.0), |weight| number(&weight));
        weight.map(|weight| SortItem { weight, element })
    };
    let weighed = elements.into_iter().map(weigh).collect::<Result<_, _>>()?;
    Ok(sort(weighed, window, &directed(descending, compare_numbers)))
}

/// Equal elements keep their order if the window covers all elements; otherwise their order is that of Redis's partial
/// sort.
fn sort<'a, W>(
    mut weighed: Vec<SortItem<'a, W>>,
    window: Range<usize>,
    compare: &dyn Fn(&SortItem<'a, W>, &SortItem<'a, W>) -> Ordering,
) -> Vec<Element<'a>> {
    if window == (0..weighed.len()) {
        weighed.sort_by(compare);
    } else {
        partial_sort(&mut weighed, window, compare);
    }
    elements(weighed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weights_are_read_freely() {
        for (text, value) in [("", 0.0), (" 1.5", 1.5), ("1\0x", 1.0), ("-inf", f64::NEG_INFINITY), ("0x10", 16.0)] {
            assert_eq!(number(text.as_bytes()), Ok(value), "{text:?}");
        }
        for text in [" ", "1 ", "nan", "1e400", "x"] {
            assert_eq!(number(text.as_bytes()), Err(NOT_A_NUMBER), "{text:?}");
        }
    }
}

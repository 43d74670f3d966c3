//! Sorts the part of a slice that an answer shows (SORT with LIMIT, GEORADIUS with COUNT).
//!
//! This is the quicksort of J. L. Bentley and M. D. McIlroy, "Engineering a Sort Function" (1993): three-way
//! partitioning around a median of three or of three medians, insertion for short parts. It is not stable, and where
//! elements are equal clients see their order. Redis sorts with the same algorithm, so its thresholds and its choice of
//! the median are kept here, too.

use std::cmp::Ordering;
use std::ops::Range;

type Compare<'a, T> = dyn Fn(&T, &T) -> Ordering + 'a;

/// Shorter parts are sorted by insertion.
const INSERTION_BELOW: usize = 7;
/// In longer parts the pivot is the median of three medians.
const MEDIANS_ABOVE: usize = 40;
/// Depth at which a part falls back to merge sort. Crafted input can make every split unbalanced, which would take
/// quadratic time.
const SPLITS_MAX: u32 = 128;

/// Sorts `items` as far as needed for the elements in `wanted` to be at their places.
pub(super) fn partial_sort<T>(items: &mut [T], wanted: Range<usize>, compare: &Compare<'_, T>) {
    let mut parts = vec![(0..items.len(), 0)];
    while let Some((part, splits)) = parts.pop() {
        let slice = &mut items[part.clone()];
        if slice.len() < INSERTION_BELOW {
            insertion_sort(slice, compare);
        } else if splits == SPLITS_MAX {
            slice.sort_by(compare);
        } else {
            let (less, greater) = partition(slice, compare);
            let halves = [part.start..part.start + less, part.end - greater..part.end];
            // Elements equal to the pivot are at their places already.
            let matters = |half: &Range<usize>| half.len() > 1 && half.start < wanted.end && wanted.start < half.end;
            parts.extend(halves.into_iter().filter(matters).map(|half| (half, splits + 1)));
        }
    }
}

fn insertion_sort<T>(items: &mut [T], compare: &Compare<'_, T>) {
    for sorted in 1..items.len() {
        let larger = items[..sorted].iter().rev().take_while(|item| compare(item, &items[sorted]).is_gt()).count();
        items[sorted - larger..=sorted].rotate_right(1);
    }
}

/// The index of the median of three elements.
fn median<T>(items: &[T], [a, b, c]: [usize; 3], compare: &Compare<'_, T>) -> usize {
    let order = |one: usize, other: usize| compare(&items[one], &items[other]);
    match (order(a, b), order(b, c)) {
        (Ordering::Less, Ordering::Less) | (Ordering::Equal | Ordering::Greater, Ordering::Greater) => b,
        (Ordering::Less, _) => {
            if order(a, c).is_lt() {
                c
            } else {
                a
            }
        }
        _ => {
            if order(a, c).is_lt() {
                a
            } else {
                c
            }
        }
    }
}

fn pivot<T>(items: &[T], compare: &Compare<'_, T>) -> usize {
    let (middle, last) = (items.len() / 2, items.len() - 1);
    if items.len() == INSERTION_BELOW {
        return middle;
    }
    if items.len() <= MEDIANS_ABOVE {
        return median(items, [0, middle, last], compare);
    }
    let step = items.len() / 8;
    let around = [step, middle, last - step].map(|at| median(items, [at - step, at, at + step], compare));
    median(items, around, compare)
}

/// Moves elements less than a pivot to the front and greater ones to the back. Returns how many there are of both.
fn partition<T>(items: &mut [T], compare: &Compare<'_, T>) -> (usize, usize) {
    items.swap(0, pivot(items, compare));
    // While the two scans run towards each other, elements equal to the pivot are collected at both ends:
    //     equal | less | not compared yet | greater | equal
    //           front  low                high      back
    let (mut front, mut low, mut high, mut back) = (1, 1, items.len(), items.len());
    loop {
        while low < high {
            let order = compare(&items[low], &items[0]);
            if order.is_gt() {
                break;
            }
            if order.is_eq() {
                items.swap(front, low);
                front += 1;
            }
            low += 1;
        }
        while low < high {
            let order = compare(&items[high - 1], &items[0]);
            if order.is_lt() {
                break;
            }
            if order.is_eq() {
                back -= 1;
                items.swap(back, high - 1);
            }
            high -= 1;
        }
        if low >= high {
            break;
        }
        items.swap(low, high - 1);
        (low, high) = (low + 1, high - 1);
    }
    // Bring the equal ones to the middle.
    let (less, greater) = (low - front, back - low);
    let (smaller, larger) = items.split_at_mut(low);
    swap_ends(smaller, less.min(front));
    swap_ends(larger, greater.min(larger.len() - greater));
    (less, greater)
}

/// Swaps the first `count` elements with the last ones.
fn swap_ends<T>(items: &mut [T], count: usize) {
    let (front, back) = items.split_at_mut(items.len() - count);
    front[..count].swap_with_slice(back);
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn the_wanted_part_is_sorted(
            items in prop::collection::vec(0u8..40, 0..300),
            from in 0usize..300,
            length in 1usize..300,
        ) {
            let mut whole = items.clone();
            whole.sort_unstable();
            let wanted = from.min(items.len())..(from + length).min(items.len());
            let mut part = items;
            partial_sort(&mut part, wanted.clone(), &|one, other| one.cmp(other));
            prop_assert_eq!(&part[wanted.clone()], &whole[wanted]);
            part.sort_unstable();
            prop_assert_eq!(part, whole);
        }
    }
}

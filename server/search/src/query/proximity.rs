//! SLOP and INORDER, which turn the words of an intersection into a phrase.

use super::{Fields, Filter, Pattern, Phrase};
use crate::{Error, Result};
use std::collections::BTreeMap;

/// Maximum patterns in a SLOP or INORDER phrase, since each word of a document is tested against all of them.
const PATTERNS_MAX: usize = 32;

#[derive(Clone, Copy)]
pub(super) struct Proximity {
    pub slop: Option<u32>,
    pub is_in_order: bool,
}

impl Proximity {
    /// In each intersection, joins the words that are sought in the same fields. Existing phrases stay as they are.
    pub fn apply(self, filter: &mut Filter) -> Result<()> {
        match filter {
            Filter::And(operands) => {
                let mut groups = BTreeMap::<Fields, Vec<Filter>>::new();
                for mut operand in std::mem::take(operands) {
                    self.apply(&mut operand)?;
                    match fields_of(&operand) {
                        Some(fields) => groups.entry(fields.clone()).or_default().push(operand),
                        None => operands.push(operand),
                    }
                }
                for (fields, mut group) in groups {
                    operands.push(if group.len() == 1 { group.remove(0) } else { self.phrase(fields, group)? });
                }
                Ok(())
            }
            Filter::Or(operands) => operands.iter_mut().try_for_each(|operand| self.apply(operand)),
            Filter::Not(operand) | Filter::Optional(operand) | Filter::Weighted(_, operand) => self.apply(operand),
            _ => Ok(()),
        }
    }

    fn phrase(self, fields: Fields, operands: Vec<Filter>) -> Result<Filter> {
        let mut words = vec![Vec::new(); operands.len()];
        for (operand, patterns) in operands.into_iter().zip(&mut words) {
            add_alternatives(operand, &fields, patterns)?;
        }
        if words.iter().map(Vec::len).sum::<usize>() > PATTERNS_MAX {
            return Err(Error(format!("ERR SLOP and INORDER are limited to {PATTERNS_MAX} words")));
        }
        let phrase = Phrase { words, slop: self.slop.unwrap_or(u32::MAX), is_in_order: self.is_in_order };
        Ok(Filter::Phrase { fields, phrase })
    }
}

/// The fields of the first word that is neither negated nor optional.
fn fields_of(filter: &Filter) -> Option<&Fields> {
    match filter {
        Filter::Word { fields, .. } | Filter::Phrase { fields, .. } => Some(fields),
        Filter::And(operands) | Filter::Or(operands) => operands.iter().find_map(fields_of),
        Filter::Weighted(_, operand) => fields_of(operand),
        _ => None,
    }
}

fn add_alternatives(filter: Filter, expected: &Fields, patterns: &mut Vec<Pattern>) -> Result<()> {
    match filter {
        Filter::Word { fields, pattern } if fields == *expected => patterns.push(pattern),
        Filter::Or(operands) => operands.into_iter().try_for_each(|it| add_alternatives(it, expected, patterns))?,
        _ => return Err(Error("ERR SLOP and INORDER are only supported between words and unions of words".into())),
    }
    Ok(())
}

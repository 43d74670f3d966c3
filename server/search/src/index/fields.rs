//! What an index keeps of one field.

use super::lists::{Lists, set_bit, swap_remove_bit};
use super::terms::Terms;
use crate::document::Values;
use crate::schema::{Field, FieldKind};
use crate::text::StopWords;
use crate::{DocumentNo, vector};
use roaring::RoaringBitmap;
use smallvec::SmallVec;

pub enum Column {
    /// A TEXT field, whose words are [kept apart](super::words), or a TAG field with NOINDEX.
    Nothing,
    Terms(Box<Terms>),
    Numbers(Lists<[f64; 1]>),
    /// Longitudes and latitudes.
    Points(Lists<[f64; 2]>),
    Vectors(Box<vector::Column>),
}

pub struct FieldIndex {
    pub column: Column,
    /// The documents that lack this field. Empty without INDEXMISSING.
    pub missing: RoaringBitmap,
    /// Whether any document has ever had several vectors in this field. A scan cannot prune such documents.
    pub has_vector_lists: bool,
}

impl FieldIndex {
    pub fn new(field: &Field) -> Self {
        let column = match &field.kind {
            FieldKind::Tag { .. } if field.is_indexed => Column::Terms(Box::default()),
            FieldKind::Tag { .. } | FieldKind::Text { .. } => Column::Nothing,
            FieldKind::Numeric => Column::Numbers(Lists::default()),
            FieldKind::Geo => Column::Points(Lists::default()),
            FieldKind::Vector(spec) => Column::Vectors(Box::new(vector::Column::new(spec))),
        };
        Self { column, missing: RoaringBitmap::new(), has_vector_lists: false }
    }

    pub fn terms(&self) -> Option<&Terms> {
        if let Column::Terms(terms) = &self.column { Some(terms) } else { None }
    }

    pub fn vectors(&self) -> Option<&vector::Column> {
        if let Column::Vectors(vectors) = &self.column { Some(vectors) } else { None }
    }

    pub fn bytes(&self) -> usize {
        let column = match &self.column {
            Column::Nothing => 0,
            Column::Terms(terms) => terms.bytes(),
            Column::Numbers(numbers) => numbers.bytes(),
            Column::Points(points) => points.bytes(),
            Column::Vectors(vectors) => vectors.bytes(),
        };
        size_of::<Self>() + column + self.missing.serialized_size()
    }

    /// Replaces the values of a document. Returns what that has cost.
    pub fn set(
        &mut self,
        no: DocumentNo,
        field: &Field,
        values: &Values<'_>,
        stop_words: &StopWords,
    ) -> Result<u64, &'static str> {
        set_bit(&mut self.missing, no, field.indexes_missing && matches!(values, Values::Missing));
        let (numbers, strings): (&[f64], SmallVec<&[u8], 2>) = match values {
            Values::Missing => (&[], SmallVec::new()),
            Values::Numbers(numbers) => (numbers, SmallVec::new()),
            Values::Texts(strings) | Values::Vectors(strings) => (&[], strings.iter().map(|it| &**it).collect()),
        };
        self.has_vector_lists |= strings.len() > 1 && self.vectors().is_some();
        let mut cost = 200 + 2 * strings.iter().map(|string| string.len() as u64).sum::<u64>();
        match &mut self.column {
            Column::Nothing => {}
            Column::Terms(terms) => cost += terms.index(no, field, &strings, stop_words, None),
            Column::Numbers(lists) => lists.set(no, numbers.as_chunks().0),
            Column::Points(lists) => lists.set(no, numbers.as_chunks().0),
            Column::Vectors(vectors) => vectors.set(no, &strings).then_some(()).ok_or("a vector is not finite")?,
        }
        Ok(cost)
    }

    pub fn swap_remove(&mut self, removed: DocumentNo, last: DocumentNo) {
        swap_remove_bit(&mut self.missing, removed, last);
        match &mut self.column {
            Column::Nothing => {}
            Column::Terms(terms) => terms.swap_remove(removed, last),
            Column::Numbers(lists) => lists.swap_remove(removed, last),
            Column::Points(lists) => lists.swap_remove(removed, last),
            Column::Vectors(vectors) => vectors.swap_remove(removed, last),
        }
    }
}

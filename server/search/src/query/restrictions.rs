//! FILTER and GEOFILTER, the options of FT.SEARCH that add a clause to its query.

use super::Filter;
use crate::document::is_on_earth;
use crate::schema::{FieldKind, Schema};
use crate::text::{self, excerpt, keyword};
use crate::{Error, Result};
use std::ops::Bound::{self, Excluded, Included};

/// The arguments of such an option, beginning with its field.
#[derive(Clone, Copy)]
pub enum Restriction<'a> {
    /// The least and the greatest value.
    Numeric([&'a [u8]; 3]),
    /// Longitude, latitude, radius and unit.
    Geo([&'a [u8]; 5]),
}

/// The meters of a unit of length.
pub(super) fn meters_of(unit: &[u8]) -> Option<f64> {
    match keyword(unit).as_str() {
        "M" => Some(1.0),
        "KM" => Some(1000.0),
        "MI" => Some(1609.34),
        "FT" => Some(0.3048),
        _ => None,
    }
}

fn bound(text: &[u8]) -> Option<Bound<f64>> {
    text.strip_prefix(b"(").map_or_else(|| text::number(text).map(Included), |rest| text::number(rest).map(Excluded))
}

impl Restriction<'_> {
    pub(super) fn filter(self, schema: &Schema) -> Result<Filter> {
        let (option, name, kind, form) = match self {
            Self::Numeric([name, ..]) => ("FILTER", name, FieldKind::Numeric, "two bounds, such as `(1 +inf`"),
            Self::Geo([name, ..]) => {
                ("GEOFILTER", name, FieldKind::Geo, "longitude, latitude, radius, and m, km, mi or ft")
            }
        };
        let bad = |expected: &str| Error(format!("ERR Bad arguments for {option}: expected {expected}"));
        let field = schema.field_named(name).filter(|field| schema.fields[*field].kind == kind);
        let field = field.ok_or_else(|| bad(&format!("a {} field, not `{}`", kind.name(), excerpt(name))))?;
        let filter = match self {
            Self::Numeric([_, min, max]) => bound(min).zip(bound(max)).map(|range| Filter::Numeric { field, range }),
            Self::Geo([_, longitude, latitude, radius, unit]) => {
                match ([longitude, latitude, radius].map(text::number), meters_of(unit)) {
                    ([Some(longitude), Some(latitude), Some(radius @ 0.0..)], Some(unit)) => {
                        is_on_earth(longitude, latitude).then_some(Filter::Geo {
                            field,
                            longitude,
                            latitude,
                            meters: radius * unit,
                        })
                    }
                    _ => None,
                }
            }
        };
        let filter = filter.ok_or_else(|| bad(form))?;
        Ok(if schema.fields[field].is_indexed { filter } else { Filter::Or(Vec::new()) })
    }
}

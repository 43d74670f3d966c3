//! JSON Merge Patch (RFC 7396), as the changes that it makes.

use crate::location::Step;
use crate::{Change, Error, Kind, Location, MATCHES_MAX, Value};
use std::borrow::Cow;

/// Adds the changes that merge `patch` into `target`.
///
/// # Errors
/// If there are too many.
pub fn merge<'a>(at: Location, target: Value<'_>, patch: Value<'a>, out: &mut Vec<Change<'a>>) -> Result<(), Error> {
    match (target.kind(), patch.kind()) {
        (Kind::Object, Kind::Object) => {
            for (key, value) in patch.members() {
                match target.get(Step::Key(key)) {
                    Some(member) => merge(at.then(Step::Key(key)), member, value, out)?,
                    None if value.kind() == Kind::Null => {}
                    None => push(out, Change::add(&at, key, &without_nulls(value)))?,
                }
            }
            Ok(())
        }
        (_, Kind::Null) if at.has_key() => push(out, Change::remove(at, 1)),
        _ => push(out, Change::replace(at, without_nulls(patch))),
    }
}

fn push<'a>(out: &mut Vec<Change<'a>>, change: Change<'a>) -> Result<(), Error> {
    out.push(change);
    if out.len() > MATCHES_MAX { Err(Error::TooManyMatches) } else { Ok(()) }
}

/// The result of merging a patch into nothing.
fn without_nulls(patch: Value<'_>) -> Cow<'_, [u8]> {
    if patch.kind() != Kind::Object {
        return patch.text();
    }
    let mut text = vec![b'{'];
    for (key, value) in patch.members().filter(|(_, value)| value.kind() != Kind::Null) {
        [key, b":", &without_nulls(value), b","].iter().for_each(|part| text.extend_from_slice(part));
    }
    text.pop_if(|last| *last == b',');
    text.push(b'}');
    text.into()
}

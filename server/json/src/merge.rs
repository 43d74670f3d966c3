//! JSON Merge Patch (RFC 7396), as the changes that it makes.

use crate::location::Step;
use crate::{Change, DOCUMENT_BYTES_MAX, Document, Error, Kind, Location, MATCHES_MAX, Match, Value};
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
                    Some(_) if value.kind() == Kind::Null => push(out, Change::remove(at.then(Step::Key(key)), 1))?,
                    Some(member) => merge(at.then(Step::Key(key)), member, value, out)?,
                    None if value.kind() == Kind::Null => {}
                    None => push(out, Change::add(&at, key, &without_nulls(value)))?,
                }
            }
            Ok(())
        }
        _ => push(out, Change::replace(at, without_nulls(patch))),
    }
}

/// The text of `outer` after `patch` is merged at each of the locations within it, in turn. Each merge sees the earlier
/// ones, and is skipped if they have removed its location. `seed` is that of [`Document::new`].
///
/// # Errors
/// If the text exceeds a limit.
pub fn merge_nested(
    outer: &Match<'_>,
    within: &[Location],
    patch: Value<'_>,
    seed: [u8; 16],
) -> Result<Vec<u8>, Error> {
    let (mut copy, mut changes, depth) = (Document::new(&outer.value.text(), seed), Vec::new(), outer.at.depth());
    for at in within {
        let at: Location = at.steps().skip(depth).collect();
        let Some(target) = copy.root().at(&at) else { continue };
        merge(at, target, patch, &mut changes)?;
        Change::order(&mut changes);
        changes.drain(..).for_each(|change| copy.apply(&change));
        if copy.root().text_bytes() > DOCUMENT_BYTES_MAX {
            return Err(Error::TooLarge);
        }
    }
    Ok(copy.root().text().into_owned())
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

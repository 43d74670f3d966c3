//! How a JSON command writes: it plans all its changes on the unchanged document, so that an error changes nothing.

use super::{NO_KEY, Query, refusal};
use larder_engine::exec::context::OrCreate;
use larder_engine::{CommandError, Context};
use larder_json::{Change, DEPTH_MAX, DOCUMENT_BYTES_MAX, Error, Location, Match};
use larder_protocol::{Args, ReplyBuffer};
use std::collections::BTreeSet;

pub(super) struct Plan<'a> {
    changes: Vec<Change<'a>>,
    /// The bytes of text that the command may still produce, beyond the length of the document.
    allowance: usize,
    document_bytes: usize,
    added_bytes: usize,
    replaced_bytes: usize,
}

/// Checks that a value of this depth may be at a location.
pub(super) fn check_depth(at: &Location, depth: usize) -> Result<(), CommandError> {
    if depth > 0 && at.depth() + depth > DEPTH_MAX { Err(refusal(Error::TooDeep)) } else { Ok(()) }
}

impl<'a> Plan<'a> {
    pub fn new(context: &Context<'_>, args: Args<'_>) -> Self {
        let allowance = context.result_bytes_max().saturating_add(args.iter().map(<[u8]>::len).sum());
        Self { changes: Vec::new(), allowance, document_bytes: 0, added_bytes: 0, replaced_bytes: 0 }
    }

    /// Sets the length of the document, before the first change is planned.
    pub fn begin(&mut self, document_bytes: usize) {
        (self.document_bytes, self.allowance) = (document_bytes, self.allowance.saturating_add(document_bytes));
    }

    /// Accounts for text that the command holds.
    pub fn spend(&mut self, bytes: usize) -> Result<(), CommandError> {
        self.allowance = self.allowance.checked_sub(bytes).ok_or(CommandError::OutOfMemory)?;
        Ok(())
    }

    pub fn push(&mut self, change: Change<'a>) -> Result<(), CommandError> {
        self.spend(change.text_bytes())?;
        // The text may come with a comma.
        self.added_bytes += change.text_bytes() + usize::from(change.text_bytes() > 0);
        self.changes.push(change);
        Ok(())
    }

    pub fn replace(
        &mut self,
        old: &Match<'_>,
        text: impl Into<std::borrow::Cow<'a, [u8]>>,
    ) -> Result<(), CommandError> {
        self.replaced_bytes += old.value.text_bytes() + 1;
        self.push(Change::replace(old.at.clone(), text))
    }

    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Checks the length that the document will have.
    pub fn check(&self, context: &Context<'_>) -> Result<(), CommandError> {
        match self.document_bytes + self.added_bytes - self.replaced_bytes {
            bytes if bytes > DOCUMENT_BYTES_MAX => Err(refusal(Error::TooLarge)),
            bytes => context.admit_growth(Some(self.document_bytes), bytes),
        }
    }

    /// Returns the number of changes.
    pub fn apply(mut self, context: &mut Context<'_>, key: &[u8]) -> Result<usize, CommandError> {
        self.check(context)?;
        Change::order(&mut self.changes);
        context.edit_json(key, OrCreate::No, |document| {
            self.changes.iter().for_each(|change| document.apply(change));
            Ok(())
        })?;
        *context.changes.get_or_insert(0) += self.changes.len() as u64;
        Ok(self.changes.len())
    }
}

/// Lets `change` plan for each distinct match, and applies the plan. Its result is `None` for a value of another type.
pub(super) fn update<'a, T>(
    context: &mut Context<'_>,
    args: Args<'_>,
    query: &Query<'_>,
    mut change: impl FnMut(&Match<'_>, &mut Plan<'a>) -> Result<Option<T>, CommandError>,
) -> Result<Vec<Option<T>>, CommandError> {
    let mut plan = Plan::new(context, args);
    let root = context.peek_json(&args[1])?.ok_or(NO_KEY)?;
    plan.begin(root.text_bytes());
    let (matches, mut seen) = (query.select(root)?, BTreeSet::new());
    let distinct = matches.iter().filter(|found| matches.len() == 1 || seen.insert(&found.at));
    let results = distinct.map(|found| change(found, &mut plan)).collect::<Result<_, _>>()?;
    plan.apply(context, &args[1]).map(|_| results)
}

/// Replies with all results, or for a legacy path with the last one. `or` continues the error if there is none.
pub(super) fn reply_with<T>(
    results: Vec<Option<T>>,
    query: &Query<'_>,
    or: &str,
    reply: &mut ReplyBuffer,
    write: impl Fn(T, &mut ReplyBuffer),
) -> Result<(), CommandError> {
    if query.path.is_legacy {
        write(results.into_iter().flatten().next_back().ok_or_else(|| query.missing(or))?, reply);
        return Ok(());
    }
    reply.array_header(results.len());
    for result in results {
        match result {
            Some(result) => write(result, reply),
            None => reply.null(),
        }
    }
    Ok(())
}

pub(super) fn write_count(count: usize, reply: &mut ReplyBuffer) {
    reply.integer(count as i64);
}

//! Compares all keys, function libraries and search indexes of two servers.

use super::recheck::{Kind, Mismatch, recheck};
use super::report::{Findings, Report};
use crate::endpoint::Endpoint;
use crate::endpoint::model::{Error, Key, Read, Result, Scope, Store, Tolerance};
use crate::mirror::equality::{Equality, digest};
use crate::operator::Progress;
use crate::replies::retry;
use bytes::Bytes;
use larder_base::clock;
use larder_base::limits::true_expiry_ms;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Mismatching keys are rechecked in batches of this size. After as many differences, further ones are only counted.
const SUSPECTS_MAX: usize = 10_000;
/// Maximum restarts of the comparison because a server may have lost keys.
const RESTARTS_MAX: usize = 2;

/// The source, the target, and the parameters of their comparison.
pub(super) struct Pair<'a> {
    pub source: &'a mut Endpoint,
    pub target: &'a mut Endpoint,
    pub scope: &'a Scope,
    pub tolerance: Tolerance,
    pub max_lag: Duration,
    /// Whether the target is known to be the copy, and so should have no tagged keys.
    pub is_mirror: bool,
}

impl Pair<'_> {
    pub async fn compare(&mut self, progress: &Progress) -> Result<Report> {
        for _ in 0..RESTARTS_MAX {
            match self.compare_once(progress).await {
                Err(Error::Reset(reason)) => progress.show(&format!("comparing again: {reason}")),
                result => return result,
            }
        }
        self.compare_once(progress).await
    }

    async fn compare_once(&mut self, progress: &Progress) -> Result<Report> {
        let mut report =
            Report { source: self.source.to_string(), target: self.target.to_string(), ..Report::default() };
        let (mut suspects, max_lag) = (BTreeSet::new(), self.max_lag);
        for is_target in [false, true] {
            let (mut cursor, mut has_more) = (Default::default(), true);
            while has_more {
                let side = if is_target { &mut *self.target } else { &mut *self.source };
                let (mut keys, more) = retry(async || side.scan(self.scope, &mut cursor).await).await?;
                has_more = more;
                if is_target {
                    keys.retain(|key| !suspects.contains(key));
                    keys = self.absent_from_source(keys).await?;
                }
                let mut mismatches = self.look(keys, &mut report).await?;
                mismatches.dedup_by(|one, other| one.subject == other.subject);
                if report.differences.total() >= SUSPECTS_MAX {
                    mismatches.iter().for_each(|one| report.differences.add(one.kind, &one.subject));
                } else {
                    suspects.extend(mismatches.into_iter().map(|one| one.subject));
                }
                progress.show_often(&format!("comparing: {} keys", report.keys));
                if suspects.len() >= SUSPECTS_MAX || is_target && !has_more {
                    let look = async |keys| self.look(keys, &mut Report::default()).await;
                    let verdicts = recheck(std::mem::take(&mut suspects), max_lag, look).await?;
                    verdicts.kinds.iter().for_each(|(key, kind)| report.differences.add(*kind, key));
                    report.saw_writes |= verdicts.saw_writes;
                }
            }
        }
        report.functions = self.compare_definitions(Self::library_mismatches).await?;
        report.indexes = self.compare_definitions(Self::index_mismatches).await?;
        Ok(report)
    }

    /// Keeps the keys that the source lacks. The others were compared when the source was scanned.
    async fn absent_from_source(&mut self, keys: Vec<Key>) -> Result<Vec<Key>> {
        let found = retry(async || self.source.has(&keys).await).await?;
        Ok(keys.into_iter().zip(found).filter(|(_, exists)| !exists).map(|(key, _)| key).collect())
    }

    /// Reads keys on both sides, holding one reply of each at a time, and counts them in `report`.
    async fn look(&mut self, mut keys: Vec<Key>, report: &mut Report) -> Result<Vec<Mismatch<Key>>> {
        let mut found = Vec::new();
        while !keys.is_empty() {
            let originals = self.source.read_some(&mut keys).await?;
            let mut rest: Vec<Key> = originals.keys().cloned().collect();
            while !rest.is_empty() {
                let copies = self.target.read_some(&mut rest).await?;
                let equality = Equality { tolerance: self.tolerance, now_ms: clock::unix_ms() };
                for (key, copy) in &copies {
                    let reads = [&originals[key], copy];
                    count(reads, report);
                    judge(equality, self.is_mirror, reads, |kind, digests| {
                        found.push(Mismatch { subject: key.clone(), kind, digests })
                    });
                }
            }
        }
        Ok(found)
    }

    async fn compare_definitions(
        &mut self,
        look: impl AsyncFn(&mut Self) -> Result<Vec<Mismatch<String>>>,
    ) -> Result<Findings> {
        let suspects = look(self).await?.into_iter().map(|one| one.subject).collect();
        let verdicts = recheck(suspects, self.max_lag, async |_| look(self).await).await?;
        let mut findings = Findings::default();
        verdicts.kinds.iter().for_each(|(name, kind)| findings.add(*kind, name));
        Ok(findings)
    }

    async fn index_mismatches(&mut self) -> Result<Vec<Mismatch<String>>> {
        let source = self.scope.overlapping(retry(async || self.source.indexes().await).await?);
        let target = retry(async || self.target.indexes().await).await?;
        if let Some(reason) = source.unlisted.as_ref().or(target.unlisted.as_ref()) {
            return Ok(vec![Mismatch { subject: reason.clone(), kind: Kind::Unreadable, digests: [0; 2] }]);
        }
        let mut found = Vec::new();
        for index in source.all.iter().chain(target.all.iter().filter(|it| source.namesake(it).is_none())) {
            let sides = [source.namesake(index), target.namesake(index)];
            let kind = match sides {
                [_, None] => Kind::Missing,
                [None, _] if self.scope.encloses(index) && index.obstacle().is_none() => Kind::Extra,
                [Some(one), Some(other)] if !one.is_equivalent(other) => Kind::Value,
                _ => continue,
            };
            let digests = sides.map(|side| digest(format!("{side:?}")));
            found.push(Mismatch { subject: index.to_string(), kind, digests });
        }
        Ok(found)
    }

    async fn library_mismatches(&mut self) -> Result<Vec<Mismatch<String>>> {
        let mut libraries = BTreeMap::<String, [Vec<Bytes>; 2]>::new();
        for (at, side) in [&mut *self.source, &mut *self.target].into_iter().enumerate() {
            for code in retry(async || side.libraries().await).await? {
                libraries.entry(library_name(&code)).or_default()[at].push(code);
            }
        }
        let differing = libraries.into_iter().filter(|(_, [one, other])| one != other).map(|(subject, codes)| {
            let kind = match codes.each_ref().map(Vec::is_empty) {
                [_, true] => Kind::Missing,
                [true, _] => Kind::Extra,
                _ => Kind::Value,
            };
            Mismatch { subject, kind, digests: codes.map(digest) }
        });
        // An application outside the scope may have libraries, too.
        Ok(differing.filter(|one| one.kind != Kind::Extra || *self.scope == Scope::default()).collect())
    }
}

fn count(reads: [&Read; 2], report: &mut Report) {
    report.keys += u64::from(reads != [&Read::Absent; 2]);
    report.omitted += u64::from(reads.contains(&&Read::Omitted));
    for read in reads {
        match read {
            Read::Present(item) => report.ttls_on_hold |= item.deadline_ms.and_then(true_expiry_ms).is_some(),
            Read::Unreadable(reason) => report.read_error = Some(reason.clone()),
            _ => {}
        }
    }
}

/// Reports a mismatch of the value, and then one of the TTL.
fn judge(equality: Equality, is_mirror: bool, reads: [&Read; 2], mut report: impl FnMut(Kind, [u64; 2])) {
    let items = reads.map(|read| match read {
        Read::Present(item) if equality.is_live(item) => Some(item),
        _ => None,
    });
    let kind = match (reads, items) {
        ([Read::Unreadable(_), _] | [_, Read::Unreadable(_)], _) => Some(Kind::Unreadable),
        ([Read::Omitted, _], [_, Some(_)]) | ([_, Read::Omitted], [Some(_), _]) => Some(Kind::Tagged),
        ([_, Read::Omitted], _) if is_mirror => Some(Kind::Extra),
        (_, [Some(_), None]) => Some(Kind::Missing),
        (_, [None, Some(_)]) => Some(Kind::Extra),
        (_, [Some(one), Some(other)]) if !equality.is_same_value(one, other) => Some(Kind::Value),
        _ => None,
    };
    if let Some(kind) = kind {
        report(kind, items.map(|item| item.map_or(0, |item| equality.digest(item))));
    }
    if let [Some(one), Some(other)] = items
        && !equality.is_same_deadline(one.deadline_ms, other.deadline_ms)
    {
        report(Kind::Ttl, [one.deadline_ms, other.deadline_ms].map(digest));
    }
}

/// The name in the first line, `#!lua name=NAME`.
fn library_name(code: &[u8]) -> String {
    let name = code.split(|byte| matches!(byte, b'=' | b'\n')).nth(1).unwrap_or_default();
    name.trim_ascii().escape_ascii().to_string()
}

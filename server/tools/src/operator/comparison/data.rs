//! Translates replicated writes into commands that Larder supports.

use super::markers::is_mirror_key;
use bytes::Bytes;
use larder_rdb::{KEY_METADATA, rewrite};

/// The commands to execute for a write; none if it has no effect here.
pub(super) fn translated(write: &[Bytes]) -> Vec<Vec<Bytes>> {
    let name = write.first().map(|name| name.to_ascii_uppercase()).unwrap_or_default();
    match name.as_slice() {
        // PFCOUNT is replicated because Redis caches the count in the value. Larder does not.
        b"" | b"PING" | b"REPLCONF" | b"PFCOUNT" => Vec::new(),
        // These may name other keys, too.
        b"DEL" | b"UNLINK" => vec![write.to_vec()],
        _ if write.get(1).is_some_and(|key| is_mirror_key(key)) => Vec::new(),
        b"RESTORE" | b"RESTORE-ASKING" => {
            let mut write = write.to_vec();
            if let Some(payload) = write.get(3).and_then(|payload| rewrite::portable(payload)) {
                write[3] = payload.into();
            }
            vec![write]
        }
        b"XADD" => added_once(write),
        _ => vec![write.to_vec()],
    }
}

/// Whether a write restores a key with metadata, which [`translated`] strips.
pub(super) fn has_metadata(write: &[Bytes]) -> bool {
    write.get(3).is_some_and(|payload| payload.first() == Some(&KEY_METADATA))
        && write[0].to_ascii_uppercase().starts_with(b"RESTORE")
}

/// Whether a write only updates a stream's state of idempotent producers, which earlier versions do not keep.
pub(super) fn is_about_producers(write: &[Bytes]) -> bool {
    [&b"XCFGSET"[..], b"XIDMPRECORD"].iter().any(|name| write[0].eq_ignore_ascii_case(name))
}

/// Whether a write was refused only because another primary of a Redis Cluster has sent the same one: each has all
/// functions.
pub(super) fn is_duplicate(write: &[Bytes], reason: &str) -> bool {
    write[0].eq_ignore_ascii_case(b"FUNCTION") && (reason.contains("already exists") || reason.contains("not found"))
}

/// Rewrites XADD without IDMP or IDMPAUTO: the source has chosen an id if the entry is new, and leaves `*` for a
/// duplicate. The ids given with IDMP are recorded by a following XIDMPRECORD. Those of IDMPAUTO are internal to each
/// server.
fn added_once(write: &[Bytes]) -> Vec<Vec<Bytes>> {
    let (mut at, mut found) = (2, None);
    while let Some(word) = write.get(at) {
        let words = match word.to_ascii_uppercase().as_slice() {
            b"NOMKSTREAM" | b"KEEPREF" | b"DELREF" | b"ACKED" => 1,
            b"MAXLEN" | b"MINID" if write.get(at + 1).is_some_and(|sign| matches!(&sign[..], b"~" | b"=")) => 3,
            b"MAXLEN" | b"MINID" | b"LIMIT" => 2,
            b"IDMP" => 3,
            b"IDMPAUTO" => 2,
            _ => break,
        };
        if word.to_ascii_uppercase().starts_with(b"IDMP") {
            found = Some(at..at + words);
        }
        at += words;
    }
    let mut write = write.to_vec();
    let Some(found) = found.filter(|found| found.end <= write.len()) else { return vec![write] };
    let id = write.get(at).cloned().unwrap_or_default();
    if &id[..] == b"*" {
        return Vec::new();
    }
    let key = write[1].clone();
    let names: Vec<Bytes> = write.drain(found).skip(1).collect();
    match &names[..] {
        [producer, name] => {
            let record = vec![Bytes::from_static(b"XIDMPRECORD"), key, producer.clone(), name.clone(), id];
            vec![write, record]
        }
        _ => vec![write],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_of_idempotent_producers_are_added_once() {
        let translate = |text: &str| {
            let words: Vec<Bytes> = text.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect();
            let text = |write: &Vec<Bytes>| String::from_utf8(write.join(&b' ')).unwrap();
            translated(&words).iter().map(text).collect::<Vec<_>>().join("; ")
        };
        for (write, repeated) in [
            ("xadd s IDMP p i 5-0 a b", "xadd s 5-0 a b; XIDMPRECORD s p i 5-0"),
            ("xadd s NOMKSTREAM idmpauto p MAXLEN = 5 5-0 a b", "xadd s NOMKSTREAM MAXLEN = 5 5-0 a b"),
            ("xadd s IDMP p i * a b", ""),
            ("xadd s MAXLEN 5 5-0 IDMP p i *", "xadd s MAXLEN 5 5-0 IDMP p i *"),
            ("xadd s IDMP", "xadd s IDMP"),
            ("XCFGSET s IDMP-MAXSIZE 5", "XCFGSET s IDMP-MAXSIZE 5"),
            ("PING", ""),
            ("SET a b", "SET a b"),
        ] {
            assert_eq!(translate(write), repeated, "{write}");
        }
    }
}
copies = read_some(self.target, &mut rest).await?;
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

    async fn compare_libraries(&mut self) -> Result<Findings> {
        let suspects = self.library_mismatches().await?.into_iter().map(|one| one.subject).collect();
        let verdicts = recheck(suspects, self.max_lag, async |_| self.library_mismatches().await).await?;
        let mut findings = Findings::default();
        verdicts.kinds.iter().for_each(|(name, kind)| findings.add(*kind, name));
        Ok(findings)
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

/// Reads at least one of the keys, and removes those that it has read.
pub(super) async fn read_some(side: &mut Endpoint, keys: &mut Vec<Key>) -> Result<BTreeMap<Key, Read>> {
    let batch = keys.split_off(keys.len().saturating_sub(READ_KEYS_MAX));
    let unavailable = Error::Transient(format!("{side}: the key {} is unavailable", batch[0]));
    let reads = retry(async || match side.read(&batch).await? {
        reads if reads.iter().any(|read| *read != Read::Deferred) => Ok(reads),
        _ => Err(unavailable.clone()),
    })
    .await?;
    let (deferred, read): (BTreeMap<_, _>, _) =
        batch.into_iter().zip(reads).partition(|(_, read)| *read == Read::Deferred);
    keys.extend(deferred.into_keys());
    Ok(read)
}

fn count(reads: [&Read; 2], report: &mut Report) {
    report.keys += u64::from(reads != [&Read::Absent; 2]);
    report.omitted += u64::from(reads.contains(&&Read::Omitted));
    for read in reads {
        match read {
            Read::Present(item) => report.ttls_on_hold |= item.deadline_ms.and_then(released).is_some(),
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

//! Translates replicated writes into commands that Larder supports.

use crate::endpoint::markers::is_mirror_key;
use crate::indexes::is_absent;
use bytes::Bytes;
use larder_rdb::{KEY_METADATA, rewrite};

/// The commands to execute for a write; none if it has no effect here.
pub(super) fn translated(write: &[Bytes]) -> Vec<Vec<Bytes>> {
    let name = write.first().map(|name| name.to_ascii_uppercase()).unwrap_or_default();
    match name.as_slice() {
        // PFCOUNT is replicated because Redis caches the count in the value. Larder does not.
        b"" | b"PING" | b"REPLCONF" | b"PFCOUNT" => Vec::new(),
        // A delete is kept even if its first key is a mirror's own, since it may name other keys, too.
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
        _ => vec![search_write(write).unwrap_or_else(|| write.to_vec())],
    }
}

/// The public form of a search command. Its internal forms add underscores and a condition, as FT._CREATEIFNX does.
pub(super) fn search_write(write: &[Bytes]) -> Option<Vec<Bytes>> {
    let name = str::from_utf8(write.first()?).ok()?.trim_start_matches('_');
    let verb = name.split_once('.').filter(|(module, _)| module.eq_ignore_ascii_case("FT"))?.1.to_ascii_uppercase();
    let verb = verb.trim_start_matches('_').trim_end_matches("IFNX").trim_end_matches("IFX");
    let mut public = write.to_vec();
    public[0] = format!("FT.{}", if verb == "ALIASADD" { "ALIASUPDATE" } else { verb }).into();
    if verb == "DROPINDEX" && !deletes_documents(&public) {
        public.truncate(2);
    }
    Some(public)
}

pub(super) fn deletes_documents(write: &[Bytes]) -> bool {
    write[0] == "FT.DROPINDEX" && write.get(2).is_some_and(|option| option.eq_ignore_ascii_case(b"DD"))
}

/// Whether a search command was refused only because its effect is already in place.
pub(super) fn is_settled(write: &[Bytes], reason: &str) -> bool {
    match &write[0][..] {
        b"FT.CREATE" => reason.contains("already exists"),
        b"FT.DROPINDEX" | b"FT.ALIASDEL" => is_absent(reason) && !deletes_documents(write),
        _ => false,
    }
}

/// Divides a transaction at each search command, since Larder refuses those inside MULTI.
pub(super) fn divided(writes: impl Iterator<Item = Vec<Bytes>>, mut is_in_transaction: bool) -> Vec<Vec<Bytes>> {
    let mut all = Vec::new();
    for write in writes {
        let is = |name: &str| write[0].eq_ignore_ascii_case(name.as_bytes());
        is_in_transaction = is("MULTI") || is_in_transaction && !is("EXEC") && !is("DISCARD");
        match is_in_transaction && write[0].starts_with(b"FT.") {
            true => all.extend([vec!["EXEC".into()], write, vec!["MULTI".into()]]),
            false => all.push(write),
        }
    }
    all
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
/// functions and search indexes.
pub(super) fn is_duplicate(write: &[Bytes], reason: &str) -> bool {
    write[0].eq_ignore_ascii_case(b"FUNCTION") && (reason.contains("already exists") || reason.contains("not found"))
        || is_settled(write, reason)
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

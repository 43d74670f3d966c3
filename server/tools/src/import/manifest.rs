//! The manifest of an `appendonlydir` (Redis 7): which files are the AOF, and in which order.
//!
//! ```text
//! file appendonly.aof.2.base.rdb seq 2 type b      b: the base, i: an increment, h: history, which is left out
//! ```

use larder_base::text::split_words;
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

/// Size limit of a manifest; a longer file is rejected.
const BYTES_MAX: u64 = 1 << 20;

pub(super) fn is_manifest(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "manifest")
}

/// The manifest in a directory.
pub(super) fn find(directory: &Path) -> Result<PathBuf, String> {
    let entries = fs::read_dir(directory).map_err(|error| error.to_string())?;
    // Skip `temp-` files: a server writes its next manifest under that prefix.
    let entries = entries.flatten().filter(|entry| !entry.file_name().as_encoded_bytes().starts_with(b"temp-"));
    let mut found = entries.map(|entry| entry.path()).filter(|path| is_manifest(path));
    match (found.next(), found.next()) {
        (Some(path), None) => Ok(path),
        (None, _) => Err("it has no AOF manifest: give an appendonlydir, or a file".into()),
        (Some(_), Some(_)) => Err("it has several AOF manifests: give the one that is meant".into()),
    }
}

/// The files that a manifest lists, in the order in which they are loaded.
pub(super) fn files(manifest: &Path) -> Result<Vec<PathBuf>, String> {
    let mut text = String::new();
    let read = File::open(manifest).and_then(|file| file.take(BYTES_MAX).read_to_string(&mut text));
    if read.map_err(|error| error.to_string())? as u64 == BYTES_MAX {
        return Err("it is too long for an AOF manifest".into());
    }
    Ok(names(&text)?.into_iter().map(|name| manifest.with_file_name(name)).collect())
}

fn names(text: &str) -> Result<Vec<String>, String> {
    let (mut base, mut increments, mut last) = (None, Vec::new(), 0);
    for (number, line) in text.split_inclusive('\n').enumerate().filter(|(_, line)| !line.starts_with('#')) {
        let damaged = || format!("line {} of the manifest is damaged", number + 1);
        let words = line.strip_suffix('\n').and_then(split_words).ok_or_else(damaged)?;
        let value = |name: &str| words.chunks(2).find(|pair| pair[0] == name).and_then(|pair| pair.get(1));
        let name = value("file").filter(|name| !name.contains('/')).ok_or_else(damaged)?.clone();
        let sequence: u64 = value("seq").and_then(|text| text.parse().ok()).ok_or_else(damaged)?;
        match value("type").map(String::as_str) {
            Some("b") if base.is_none() => base = Some(name),
            Some("i") if sequence > last => {
                increments.push(name);
                last = sequence;
            }
            Some("h") => {}
            _ => return Err(damaged()),
        }
    }
    let names: Vec<String> = base.into_iter().chain(increments).collect();
    if names.is_empty() { Err("the manifest lists no file".into()) } else { Ok(names) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_base_comes_first_and_history_is_left_out() {
        let text = "# a remark\nfile old seq 1 type h\nfile one seq 2 type i startoffset 7\n\
                    file \"b \\xc3\\xa4\" seq 2 type b\ntype i seq 3 file two\n";
        assert_eq!(names(text).unwrap(), ["b ä", "one", "two"]);
    }

    #[test]
    fn damage_is_named() {
        for line in ["file a seq 3 type i", "file a seq 1 type i\n", "file ../a seq 3 type i\n", "file a seq 3\n", "\n"]
        {
            assert_eq!(
                names(&format!("file z seq 2 type i\n{line}")).unwrap_err(),
                "line 2 of the manifest is damaged"
            );
        }
        assert!(names("").is_err());
    }
}

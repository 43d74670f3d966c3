//! The first line of a script, which may say how it is to be run: `#!lua flags=no-writes,allow-oom`.

use crate::registration::{BAD_NAME, is_name};

/// With this flag, Upstash locks a script's keys instead of the database. Scripts are atomic either way, so it has no
/// effect here. Functions cannot have it: their libraries are stored, and older versions could not load them.
const KEY_LOCKING: &[u8] = b"allow-key-locking";

/// What a script may do, as its first line says.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ScriptFlags {
    /// It has such a line. Without one, Redis's older rules hold.
    pub declared: bool,
    /// It must not write.
    pub no_writes: bool,
    /// It may run, and write, while memory is full.
    pub allow_oom: bool,
    /// It may run where data may be stale.
    pub allow_stale: bool,
    /// It must not run in a cluster.
    pub no_cluster: bool,
    /// It may use keys of several slots.
    pub allow_cross_slot_keys: bool,
}

impl ScriptFlags {
    /// The names of the flags that are set.
    pub fn names(&self) -> impl Iterator<Item = &'static str> {
        let all = [
            (self.no_writes, "no-writes"),
            (self.allow_oom, "allow-oom"),
            (self.allow_stale, "allow-stale"),
            (self.no_cluster, "no-cluster"),
            (self.allow_cross_slot_keys, "allow-cross-slot-keys"),
        ];
        all.into_iter().filter(|(set, _)| *set).map(|(_, name)| name)
    }

    /// Sets a flag by its name. Returns false if there is none of this name.
    pub fn set(&mut self, name: &[u8]) -> bool {
        match name {
            b"no-writes" => self.no_writes = true,
            b"allow-oom" => self.allow_oom = true,
            b"allow-stale" => self.allow_stale = true,
            b"no-cluster" => self.no_cluster = true,
            b"allow-cross-slot-keys" => self.allow_cross_slot_keys = true,
            _ => return false,
        }
        true
    }
}

/// Separates the first line from the code. The line break stays, so that the lines keep their numbers.
///
/// # Errors
/// Redis's error line, if the first line says something else.
pub fn split(text: &[u8]) -> Result<(ScriptFlags, &[u8]), Vec<u8>> {
    if !text.starts_with(b"#!") {
        return Ok((ScriptFlags::default(), text));
    }
    let end = text.iter().position(|byte| *byte == b'\n').ok_or_else(|| b"ERR Invalid script shebang".to_vec())?;
    let mut words = text[..end].split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
    let engine = words.next().unwrap_or_default();
    if engine != b"#!lua" {
        return Err([b"ERR Unexpected engine in script shebang: ", engine].concat());
    }
    let mut flags = ScriptFlags { declared: true, ..ScriptFlags::default() };
    for word in words {
        let Some(names) = word.strip_prefix(b"flags=") else {
            return Err([b"ERR Unknown lua shebang option: ", word].concat());
        };
        let mut names = names.split(|byte| *byte == b',').filter(|name| !name.is_empty() && *name != KEY_LOCKING);
        if let Some(unknown) = names.find(|name| !flags.set(name)) {
            return Err([b"ERR Unexpected flag in script shebang: ", unknown].concat());
        }
    }
    Ok((flags, &text[end..]))
}

/// Separates the first line of a library, `#!lua name=NAME`, from its code. The line break stays.
///
/// # Errors
/// Redis's error line.
pub fn split_library(text: &[u8]) -> Result<(String, &[u8]), Vec<u8>> {
    let line = text.strip_prefix(b"#!").ok_or_else(|| b"ERR Missing library metadata".to_vec())?;
    let end = line.iter().position(|byte| *byte == b'\n').ok_or_else(|| b"ERR Invalid library metadata".to_vec())?;
    let (line, code) = line.split_at(end);
    let mut words = line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
    let engine = words.next().unwrap_or_default();
    let mut name = None;
    for word in words {
        let Some((_, given)) = word.split_at_checked(5).filter(|(key, _)| key.eq_ignore_ascii_case(b"name=")) else {
            return Err([b"ERR Invalid metadata value given: ", word].concat());
        };
        let given = match given {
            [b'"', inner @ .., b'"'] | [b'\'', inner @ .., b'\''] => inner,
            [b'"' | b'\'', ..] => return Err(b"ERR Invalid library metadata".to_vec()),
            _ => given,
        };
        if name.replace(given).is_some() {
            return Err(b"ERR Invalid metadata value, name argument was given multiple times".to_vec());
        }
    }
    let name = name.ok_or_else(|| b"ERR Library name was not given".to_vec())?;
    if !is_name(name) {
        return Err([b"ERR ", BAD_NAME.as_bytes()].concat());
    }
    if !engine.eq_ignore_ascii_case(b"lua") {
        return Err([b"ERR Engine '", engine, b"' not found"].concat());
    }
    Ok((String::from_utf8_lossy(name).into_owned(), code))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_line_says_what_a_script_may_do() {
        assert_eq!(split(b"return 1"), Ok((ScriptFlags::default(), &b"return 1"[..])));
        let (flags, code) = split(b"#!lua flags=no-writes,allow-oom\nreturn 1").unwrap();
        assert!(flags.declared && flags.no_writes && flags.allow_oom && !flags.allow_stale);
        assert_eq!(code, b"\nreturn 1");
        assert_eq!(split(b"#!lua flags=allow-key-locking,no-writes\n"), split(b"#!lua flags=no-writes\n"));
        for (text, error) in [
            (&b"#!lua"[..], "ERR Invalid script shebang"),
            (b"#!js x\n", "ERR Unexpected engine in script shebang: #!js"),
            (b"#!lua name=x\n", "ERR Unknown lua shebang option: name=x"),
            (b"#!lua flags=no-writes,x\n", "ERR Unexpected flag in script shebang: x"),
        ] {
            assert_eq!(split(text), Err(error.as_bytes().to_vec()));
        }
    }

    #[test]
    fn a_library_has_a_name() {
        assert_eq!(split_library(b"#!LUA name=a_1\ncode"), Ok(("a_1".to_owned(), &b"\ncode"[..])));
        assert_eq!(split_library(b"#!lua NAME=\"a\"\n"), Ok(("a".to_owned(), &b"\n"[..])));
        for (text, error) in [
            (&b"return 1"[..], "ERR Missing library metadata"),
            (b"#!lua name=a", "ERR Invalid library metadata"),
            (b"#!lua\n", "ERR Library name was not given"),
            (b"#!js name=a\n", "ERR Engine 'js' not found"),
            (b"#!lua name=a name=b\n", "ERR Invalid metadata value, name argument was given multiple times"),
            (b"#!lua foo=a\n", "ERR Invalid metadata value given: foo=a"),
        ] {
            assert_eq!(split_library(text), Err(error.as_bytes().to_vec()));
        }
        assert!(split_library(b"#!lua name=a-b\n").is_err() && split_library(b"#!lua name=\n").is_err());
    }
}

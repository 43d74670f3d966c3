//! Reads hand-written files: configuration and secrets. Errors explain to the operator how to fix the file.

use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The byte-order mark of UTF-8, with which Windows editors begin a file.
const UTF_8_MARK: &[u8] = b"\xef\xbb\xbf";
/// The byte-order marks of UTF-16, little-endian and big-endian.
const UTF_16_MARKS: [&[u8]; 2] = [b"\xff\xfe", b"\xfe\xff"];

/// The text of a file, without a byte-order mark. Fails if the file cannot be read or is not UTF-8; the error gives the
/// reason, not the file's name.
pub fn read_text(path: &Path) -> io::Result<String> {
    let bytes = std::fs::read(path).map_err(|error| explain(path, error))?;
    decode_text(&bytes).map_err(|reason| io::Error::new(ErrorKind::InvalidData, reason))
}

/// Like [`read_text`], for a file of lines. Comments may also be in Latin-1.
pub fn read_lines(path: &Path) -> io::Result<String> {
    let bytes = std::fs::read(path).map_err(|error| explain(path, error))?;
    decode_lines(&bytes).map_err(|reason| io::Error::new(ErrorKind::InvalidData, reason))
}

fn decode_lines(bytes: &[u8]) -> Result<String, String> {
    if is_utf_16(bytes) {
        return Ok(decode_text(bytes)?);
    }
    // If carriage returns alone end the lines, a first comment would hide all others.
    let end = if bytes.contains(&b'\n') { b'\n' } else { b'\r' };
    let lines = bytes.strip_prefix(UTF_8_MARK).unwrap_or(bytes).split(|byte| *byte == end).zip(1..);
    let decoded = lines.map(|(line, number)| match std::str::from_utf8(line) {
        Ok(line) => Ok(line.to_owned()),
        Err(_) if line.trim_ascii_start().starts_with(b"#") => Ok(line.iter().map(|byte| char::from(*byte)).collect()),
        Err(_) => Err(format!("it is not UTF-8 text: see line {number}")),
    });
    Ok(decoded.collect::<Result<Vec<String>, _>>()?.join("\n"))
}

/// An addition to a syntax error in `text`, if that has a space which only looks like one.
pub fn odd_space_hint(text: &str) -> String {
    let odd = text.chars().find(|c| c.is_whitespace() && !c.is_ascii());
    odd.map(|c| format!(" (U+{:04X} is not a plain space: replace it)", u32::from(c))).unwrap_or_default()
}

/// Decodes UTF-8, and drops a byte-order mark.
pub fn decode_text(bytes: &[u8]) -> Result<String, &'static str> {
    if is_utf_16(bytes) {
        return Err("it is saved as UTF-16; save it as UTF-8");
    }
    let text = std::str::from_utf8(bytes.strip_prefix(UTF_8_MARK).unwrap_or(bytes));
    text.map(str::to_owned).map_err(|_| "it is not UTF-8 text")
}

/// Recognises UTF-16 by its mark, or else by its zero bytes: most characters of a configuration file have exactly one.
fn is_utf_16(bytes: &[u8]) -> bool {
    let (units, _) = bytes.as_chunks::<2>();
    let halves = units.len() / 2;
    UTF_16_MARKS.iter().any(|mark| bytes.starts_with(mark))
        || units.iter().filter(|unit| (unit[0] == 0) != (unit[1] == 0)).count() > halves
}

/// Extends a permission error with the file's owner, the user of this process, and the remedy.
fn explain(path: &Path, error: io::Error) -> io::Error {
    if error.kind() != ErrorKind::PermissionDenied {
        return error;
    }
    // If even the file's metadata cannot be read, a directory above it is closed to this process.
    let closed = path.ancestors().find_map(|place| Some((place, std::fs::metadata(place).ok()?)));
    let Some((place, metadata)) = closed else { return error };
    let user = user(rustix::process::geteuid().as_raw());
    let (owner, mode) = (self::user(metadata.uid()), metadata.mode() & 0o7777);
    let (what, needed) = if place == path { ("it", "read") } else { ("its directory", "enter") };
    let place = if place == path { String::new() } else { format!(" {}", place.display()) };
    let text = format!(
        "{error}: {what}{place} belongs to {owner}, has mode {mode:04o}, and this process runs as {user}. Let that user \
         {needed} it (chown, chmod), or run as {owner}"
    );
    io::Error::new(ErrorKind::PermissionDenied, text)
}

/// `user 1000 (alice)`; without the name where the system has none.
fn user(id: u32) -> String {
    let known = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
    let name = known.lines().find_map(|line| {
        let mut fields = line.split(':');
        let name = fields.next()?;
        (fields.nth(1)?.parse() == Ok(id)).then_some(name)
    });
    name.map_or_else(|| format!("user {id}"), |name| format!("user {id} ({name})"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf_16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(to_bytes).collect()
    }

    #[test]
    fn carriage_returns_end_lines_and_odd_spaces_are_named() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "# a\rport 1\r").unwrap();
        assert_eq!(read_lines(file.path()).unwrap(), "# a\nport 1\n");
        assert!(odd_space_hint("a\u{a0}b").contains("U+00A0") && odd_space_hint("a é\t").is_empty());
    }

    #[test]
    fn byte_order_marks_are_dropped_and_utf_16_is_refused() {
        let decode = |bytes: &[u8]| decode_text(bytes);
        assert_eq!(decode(b"\xef\xbb\xbfport = 1\r\n").as_deref(), Ok("port = 1\r\n"));
        assert_eq!(decode("schl\u{fc}ssel".as_bytes()).as_deref(), Ok("schl\u{fc}ssel"));
        assert_eq!((decode(b"").as_deref(), decode(b"x").as_deref()), (Ok(""), Ok("x")));
        for text in ["port = 1\r\n", "schl\u{fc}ssel", "\u{feff}geheim", "x"] {
            for to_bytes in [u16::to_le_bytes, u16::to_be_bytes] {
                let error = decode(&utf_16(text, to_bytes)).unwrap_err();
                assert!(error.contains("UTF-16") && error.contains("save it as UTF-8"), "{text}: {error}");
            }
        }
        assert_eq!(decode(b"schl\xfcssel"), Err("it is not UTF-8 text"));
    }

    #[test]
    fn only_comments_may_be_in_latin_1() {
        assert_eq!(decode_lines(b" # gr\xf6\xdfer\rport 1\r").unwrap(), " # gr\u{f6}\u{df}er\nport 1\n");
        assert!(decode_lines(b"# a\r\nrequirepass schl\xfcssel\r\n").unwrap_err().ends_with("line 2"));
    }

    #[test]
    fn a_permission_error_names_the_owner() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("secret");
        std::fs::write(&path, "x").unwrap();
        let refused = || io::Error::from_raw_os_error(rustix::io::Errno::ACCESS.raw_os_error());
        std::fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
        let me = user(rustix::process::geteuid().as_raw());
        let text = explain(&path, refused()).to_string();
        assert!(text.contains(&format!("it belongs to {me}, has mode 0600, and this process runs as {me}")), "{text}");
        assert!(text.starts_with("Permission denied"), "{text}");
        let text = explain(&path.join("below"), refused()).to_string();
        assert!(text.contains(&format!("its directory {} belongs to", path.display())), "{text}");
        assert!(read_text(&directory.path().join("none")).unwrap_err().to_string().starts_with("No such file"));
        assert_eq!(user(0), "user 0 (root)");
    }
}

//! What modules save in RDB files: a JSON document of any version is refused, or becomes canonical text within the
//! limits, and data outside keys gets a printable description. The first byte of the input says what the rest is: the
//! fields of a document of version 0 to 4, bare CBOR (5), or the records of a file.

use larder_json::{DEPTH_MAX, Parsed};
use larder_rdb::file::{FileItem, FileReader, FileValue, Record};
use larder_rdb::{Reader, json, lzf};

/// No byte of a document becomes more text than this; the most comes from large numbers in an array of bfloat16.
const TEXT_RATIO_MAX: usize = 13;

pub(super) fn run(input: &[u8]) {
    let Some((choice, rest)) = input.split_first() else { return };
    match choice % 8 {
        version @ 0..=4 => document(rest, version.into(), rest.len() * lzf::RATIO_MAX),
        // The tag of a string, and that of a length of 32 bits.
        5 => document(&[b"\x05\x80", &(rest.len() as u32).to_be_bytes()[..], rest].concat(), 4, rest.len()),
        _ => file(&[b"REDIS0014", rest].concat()),
    }
}

fn document(fields: &[u8], version: u64, uncompressed_bytes_max: usize) {
    let Ok(parsed) = json::read(&mut Reader::new(fields), version) else { return };
    assert!(parsed.depth <= DEPTH_MAX && parsed.text.len() <= uncompressed_bytes_max * TEXT_RATIO_MAX);
    assert_eq!(Parsed::new(&parsed.text).expect("valid text").text, parsed.text);
}

fn file(bytes: &[u8]) {
    for record in FileReader::new(bytes).expect("a valid header").flatten() {
        match record {
            Record::ModuleData(data) => assert!(!data.to_string().contains(char::is_control)),
            Record::Item(FileItem { value: FileValue::Payload(payload), .. }) => {
                assert!(json::depth(&payload).is_none_or(|depth| depth <= DEPTH_MAX));
            }
            _ => {}
        }
    }
}

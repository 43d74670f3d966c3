//! Tests of [`larder_engine::spec::lookup`].

use larder_engine::spec::lookup::*;
use larder_engine::spec::table;
use larder_protocol::Args;

#[test]
fn every_command_is_found_in_any_case() {
    let lookup = Lookup::global();
    for spec in table::all() {
        let upper = spec.name.to_ascii_uppercase();
        assert!(std::ptr::eq(lookup.command(upper.as_bytes()).unwrap().spec, spec));
        assert!(std::ptr::eq(lookup.command(spec.name.as_bytes()).unwrap().spec, spec));
    }
    assert!(lookup.command(b"nosuch").is_none() && lookup.command(b"").is_none());
    assert!(lookup.command(&[b'x'; 70_000]).is_none());
}

#[test]
fn what_stores_nothing_is_a_read() {
    let found = |args: Args<'_>| Lookup::global().find(args).unwrap();
    let ranges = [(0, 4), (4, 5), (5, 10), (10, 11)];
    let (read, write) = (found(Args::new(b"SORTlSTOREd", &ranges[..2])), found(Args::new(b"SORTlSTOREd", &ranges)));
    assert_eq!((read.name, read.spec.name, read.is_write()), ("sort", "sort_ro", false));
    assert_eq!((write.name, write.spec.name, write.is_write()), ("sort", "sort", true));
    assert_eq!(read.index, write.index);
}

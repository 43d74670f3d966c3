//! Generates `docs/reference/commands.md` from the command table.
//!
//! A test compares the two; `UPDATE_DOCS=1 cargo test --workspace docs` writes the page.

use larder_engine::spec::{CommandSpec, Family, table};
use std::fmt::Write;
use std::path::Path;

/// The sections, in the order of the table.
const FAMILIES: &[Family] = &[
    Family::Generic,
    Family::String,
    Family::Bitmap,
    Family::HyperLogLog,
    Family::Geo,
    Family::Hash,
    Family::List,
    Family::Set,
    Family::SortedSet,
    Family::Stream,
    Family::Json,
    Family::Bloom,
    Family::Search,
    Family::Connection,
    Family::Server,
    Family::Cluster,
    Family::Transactions,
    Family::PubSub,
    Family::Scripting,
];

fn page() -> String {
    let mut page = String::from(
        "# Commands\n\n\
         Written from the command table (`UPDATE_DOCS=1 cargo test --workspace docs`). Options, replies and errors are those of \
         Redis, except where a difference is given. In the syntax, `[..]` may be left out, `<..>` groups, `|` separates \
         alternatives, and `...` means that the part before it may be repeated. `O(N)` says how the time of a command grows.\n",
    );
    for family in FAMILIES {
        let mut rows = Vec::new();
        for spec in table::all().filter(|spec| spec.family == *family) {
            rows.push((spec.name.to_string(), spec));
            let named = table::subcommands(spec).filter(|sub| !sub.name.is_empty());
            rows.extend(named.map(|sub| (format!("{}|{}", spec.name, sub.name), sub)));
        }
        if rows.is_empty() {
            continue;
        }
        rows.sort_by(|left, right| left.0.cmp(&right.0));
        write_family(&mut page, family.wire(), &rows);
    }
    page
}

fn write_family(page: &mut String, family: &str, rows: &[(String, &CommandSpec)]) {
    let _ = write!(page, "\n## {family}\n\n");
    page.push_str("| Command | What it does | Time | Since | Differences |\n|-|-|-|-|-|\n");
    for (name, spec) in rows {
        let name = name.to_ascii_uppercase().replace('|', " ");
        let usage = format!("{name} {}", spec.usage).trim_end().replace('|', "\\|");
        let instead = spec.deprecated.as_ref().map_or(String::new(), |old| format!("Better: {}. ", old.replaced_by));
        let CommandSpec { summary, complexity, since, differs, .. } = spec;
        let differs = format!("{instead}{differs}");
        let _ = writeln!(page, "| `{usage}` | {summary} | {complexity} | {since} | {} |", differs.trim_end());
    }
}

#[test]
fn the_page_of_commands_is_fresh() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/commands.md");
    let page = page();
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&path, &page).expect("docs/reference/commands.md is written");
    }
    let stored = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(stored == page, "docs/reference/commands.md is stale: run UPDATE_DOCS=1 cargo test --workspace docs");
}

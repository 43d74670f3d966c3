//! The key browser's tree, its JSON, and its edits, on five nodes.

use super::browser::Browser;
use super::{MARKUP, run_all};
use cluster_tests::process::{Client, Cluster, Value};

/// JavaScript's own JSON would change the numbers, the escape and the order.
const FRAGILE: &str = r#"{"z":12345678901234567890,"2":1.10,"1":"\u00e9,\"","e":[]}"#;

#[test]
fn a_user_finds_reads_and_edits_keys() {
    let cluster = Cluster::start(5, &[]);
    let mut client = cluster[0].connect().unwrap();
    run_all(&mut client, &["ACL SETUSER ann on >secret ~app:* ~{app}:* %R~fixed +@read +@write +@transaction"]);
    store_keys(&mut client);
    let Some(mut browser) = Browser::open(&cluster[0]) else { return };
    browser.click("Key browser");
    browser.fill("#login-name", "ann");
    browser.enter("#login-password", "secret");
    walk_the_tree(&mut browser, &mut client);
    page_through_json(&mut browser, &mut client);
    edit_strings(&mut browser, &mut client);
    edit_fields(&mut browser, &mut client);
    open(&mut browser, "fixed");
    assert_eq!(browser.text("#key button:enabled"), "Refresh");
    assert!(client.words("ACL LOG").unwrap().elements().is_empty());
    keep_tags_and_recency(&mut browser, &mut client);
}

fn store_keys(client: &mut Client) {
    // The second kind is all in one partition, and the third makes more folders than a level has.
    for (pattern, count) in [("app:flat:#", 1200), ("{app}:#", 4000), ("app:user:#:name", 600), ("hidden:#", 50)] {
        let pairs: String = (0..count).map(|n| format!(" {} v", pattern.replace('#', &n.to_string()))).collect();
        run_all(client, &[&format!("MSET{pairs}")]);
    }
    run_all(client, &["SET app:[rare]:a:b v", "SET fixed v"]);
}

fn walk_the_tree(browser: &mut Browser, client: &mut Client) {
    assert!(browser.sees("#found-rest:has(+ [hidden])", "5,802 keys").starts_with('5'));
    assert!(!browser.sees("#found", "4,000 keys").contains("hidden"));
    // The sample has about 1,000 of these, so the bounds are seven standard deviations away.
    browser.until("Math.abs(tree.levels.get('').folders.get('{app}:').estimate.keys - 4000) < 900");
    browser.click("app:");
    browser.sees("#found:not(:has(.remark))", "1,200 keys");
    browser.sees("#found", &format!("1 key\t{} bytes", client.say("MEMORY USAGE app:[rare]:a:b")));
    browser.click("[rare]:");
    browser.click("b");
    browser.click("Delete");
    browser.click("Delete");
    browser.sees("#found-rest", "5,801 keys");
    browser.click("user:");
    browser.until(r"/^100 keys .* under other prefixes/.test(document.querySelector('.remark').innerText)");
    browser.click("flat:");
    browser.click("Show more");
    browser.sees("#found", "200 of 1,200 keys");
    browser.click("List all");
    browser.sees("#found-rest", "100 keys under app:user: so far.");
}

fn open(browser: &mut Browser, key: &str) {
    browser.enter("#pattern", key);
    browser.sees("#key-facts", "in memory");
}

/// Replaces a part of the editor's text, and saves.
fn save(browser: &mut Browser, old: &str, new: &str) {
    let text = browser.evaluate("document.querySelector('#editor-fields .data').value");
    assert!(text.as_str().unwrap().contains(old), "{text}");
    browser.fill("#editor-fields .data", &text.as_str().unwrap().replace(old, new));
    browser.click("Save");
}

fn edit(browser: &mut Browser, old: &str, new: &str) {
    browser.click("Edit");
    save(browser, old, new);
    browser.sees("#value", new);
}

/// Tries to save after another client has run `command`.
fn edit_too_late(browser: &mut Browser, client: &mut Client, command: &str) {
    browser.click("Edit");
    run_all(client, &[command]);
    browser.fill("#editor textarea", "[0]");
    browser.click("Save");
    browser.sees("#editor-wrong", "Nothing was saved");
    browser.click("Cancel");
    browser.sees("#value", "theirs");
}

fn page_through_json(browser: &mut Browser, client: &mut Client) {
    let long = format!(r#"{{"n":{{"a":1}},"list":[{}1],"text":"{}"}}"#, "[7],".repeat(50), r#"€\",\\x"#.repeat(30_000));
    run_all(client, &[&format!("JSON.SET app:doc $ {long}"), "EXPIRE app:doc 9000"]);
    open(browser, "app:doc");
    assert!(!browser.sees("#value-bar", "read-only").contains("Edit"));
    let mut shown = browser.sees("#value", "{\n  \"n\": {\n    \"a\": 1\n  },");
    for page in 2.. {
        if browser.text("#next:enabled").is_empty() {
            break;
        }
        browser.click("Next");
        browser.sees("#page", &format!("Page {page} "));
        shown += &browser.text("#value");
    }
    assert!(shown.replace([' ', '\n'], "") == long && shown.lines().count() < 200);
    browser.enter("#value-filter", "$.n");
    edit(browser, "1", "9007199254740993");
    assert!(client.say("JSON.GET app:doc") == long.replace(":1}", ":9007199254740993}"));
    assert_ne!(client.say("TTL app:doc"), "-1");
    edit_too_late(browser, client, r#"JSON.SET app:doc $.n.a "theirs""#);
}

fn edit_strings(browser: &mut Browser, client: &mut Client) {
    run_all(client, &[&format!("SET app:json {FRAGILE} EXAT 9000000000")]);
    open(browser, "app:json");
    browser.sees("#value", "{\n  \"z\": 12345678901234567890,\n  \"2\": 1.10,\n");
    browser.click("Edit");
    save(browser, "[]", "[oops");
    browser.sees("#editor-wrong", "JSON");
    save(browser, "[oops", &format!("\"{MARKUP}\""));
    browser.sees("#value", MARKUP);
    assert_eq!(client.say("GET app:json"), FRAGILE.replace("[]", &format!("\"{MARKUP}\"")));
    assert_eq!(client.say("EXPIRETIME app:json"), "9000000000");
    edit_too_late(browser, client, "SET app:json theirs");

    browser.click("Change");
    browser.enter("#editor input", "0");
    browser.sees("#editor-wrong", "above 0");
    browser.enter("#editor input", "150m");
    browser.sees("#key-properties", "TTL\n2 h");
    browser.click("Change");
    browser.enter("#editor input", "");
    browser.sees("#key-properties", "TTL\nnone");

    let binary = |end: &str| (0..=255).chain(*b"\r\n\\x41").chain(end.bytes()).collect::<Vec<u8>>();
    client.command(&[b"SET", b"app:binary", &binary("old")]).unwrap();
    open(browser, "app:binary");
    edit(browser, "old", "né");
    assert_eq!(client.command(&[b"DELEX", b"app:binary", b"IFEQ", &binary("né")]).unwrap().integer(), 1);
}

fn edit_fields(browser: &mut Browser, client: &mut Client) {
    let long = "x".repeat(5000);
    run_all(client, &[&format!("HSETEX app:hash EXAT 9000000000 FIELDS 1 f {long}old")]);
    open(browser, "app:hash");
    browser.click("Open");
    browser.sees("#value", "old");
    run_all(client, &["HSET app:hash other 1"]);
    edit(browser, "old", "new");
    assert_eq!(client.say("HGET app:hash f"), format!("{long}new"));
    assert_eq!(client.words("HEXPIRETIME app:hash FIELDS 1 f").unwrap().elements()[0].integer(), 9_000_000_000);
    edit_too_late(browser, client, "HSET app:hash f theirs");
    browser.click("Back");
    browser.click("Add field");
    browser.enter("#editor input", "other");
    browser.sees("#editor-wrong", "exists already");
    browser.enter("#editor input", "third");
    browser.sees("#key-facts", "3 fields");
    browser.enter("#value-filter", "oth");
    browser.click("Remove");
    browser.click("Remove");
    browser.sees("#key-facts", "2 fields");
    assert_eq!(client.say("HEXISTS app:hash other"), "0");
}

fn keep_tags_and_recency(browser: &mut Browser, client: &mut Client) {
    let Value::Bulk(Some(payload)) = client.words("DUMP fixed").unwrap() else { panic!() };
    client.command(&[b"RESTORE", b"app:idle", b"0", &payload, b"IDLETIME", b"5000"]).unwrap();
    open(browser, "app:idle");
    assert!(client.words("OBJECT IDLETIME app:idle").unwrap().integer() >= 5000);

    run_all(client, &["CACHE.SET app:tagged old TAGS 2 a:1 b:1", "BLESS SET app:tagged NO-EVICT"]);
    open(browser, "app:tagged");
    edit(browser, "old", "new");
    browser.sees("#key-properties", "Protection\nblessed\nTags\n2\nCompressed\nno\nPartition\n");
    browser.sees("#key-properties", &format!("Slot\n{}", larder_protocol::slot_of(b"app:tagged")));
    run_all(client, &["CACHE.INVALIDATE TAGS 1 b:1"]);
    browser.click("Refresh");
    browser.sees("#key-wrong", "no longer exists");
}

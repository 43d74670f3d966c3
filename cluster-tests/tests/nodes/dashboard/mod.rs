//! The dashboard at the HTTP port, as a browser shows it.

mod browser;
mod key_browser;
mod requests;

use super::keys::until_counted;
use browser::Browser;
use cluster_tests::process::{Client, Cluster, Value};

const MARKUP: &str = "<img src=x onerror=document.title=1>";

fn run_all(client: &mut Client, commands: &[&str]) {
    for command in commands {
        let reply = client.words(command).unwrap();
        assert!(!matches!(reply, Value::Error(_)), "{command}: {reply:?}");
    }
}

#[test]
fn a_browser_shows_the_cluster_and_key_names_only_where_it_may() {
    let mut cluster = Cluster::start(3, &[&format!("--zone={MARKUP}")]);
    let mut client = cluster[0].connect().unwrap();
    run_all(&mut client, &["CLIENT SETNAME somebody", "SET precious jewel", "SELECT 3"]);
    let key = format!("{MARKUP}:\x1b[31m\"'&");
    for _ in 0..100 {
        client.command(&[b"INCR", key.as_bytes()]).unwrap();
    }
    until_counted(&mut client, 2);
    let Some(mut browser) = Browser::open(&cluster[0]) else { return };
    browser.sees("#health", "Cluster healthy");
    browser.sees("#totals", "Keys\n2\n");
    browser.sees("#links-rest", "3 of 3 links up");
    browser.sees("#keys", "3 nodes, 1 partition: all accept writes");
    browser.sees("#events", "join");
    client
        .command(&[b"LARDER", b"MIRROR", b"REPORT", MARKUP.as_bytes(), b"eu:1", b"7200000", b"7", b"2", b"precious"])
        .unwrap();
    browser.sees("#mirrors", &format!("{MARKUP}\teu:1\t2 h\t7\t2"));
    browser.sees("#warnings", "has refused 2 of the keys");
    client.command(&[b"FT.CREATE", MARKUP.as_bytes(), b"PREFIX", b"1", b"precious", b"SCHEMA", b"t", b"TAG"]).unwrap();
    browser.sees("#indexes", &format!("{MARKUP}\t3\t0\t"));
    let nodes = browser.sees("#nodes", MARKUP);
    assert!(cluster.addresses().iter().all(|address| nodes.contains(&address.to_string())), "{nodes}");
    browser.until("document.querySelectorAll('#ring g:has(.leads, .holds)').length === 3");
    for period in ["1 hour", "1 day"] {
        browser.click(period);
        browser.sees("#periods [aria-pressed=true]", period);
        browser.until("document.querySelector('#chart-used_bytes .line').getAttribute('d').startsWith('M')");
    }
    browser.click("This node");
    browser.sees("#address", &cluster[0].address().to_string());
    browser.click("Top keys");
    browser.sees("#slots", &larder_protocol::slot_of(b"precious").to_string());
    browser.until("!/somebody|precious|jewel/.test(document.querySelector('main').textContent)");

    run_all(&mut client, &["CONFIG SET http-keys yes", "CONFIG SET slowlog-log-slower-than 0"]);
    run_all(&mut client, &["CONFIG SET slowlog-log-slower-than -1"]);
    for table in ["#hot", "#big"] {
        browser.sees(table, &format!("{MARKUP}:\\x1b[31m\"'&"));
    }
    browser.sees("#prefixes", MARKUP);
    assert!(!browser.sees("#slow", "CONFIG SET").contains("slower-than"));
    browser.until("document.images.length === 0");

    browser.click("Cluster");
    cluster[2].kill();
    browser.sees("#nodes", "unreachable");
    browser.sees("#links-rest", "1 of 3 links up");
    browser.sees("#events", "unreachable");
    cluster[0].kill();
    browser.sees("#connection", "No answer since");
}

#[test]
fn a_user_logs_in_to_browse_keys_and_run_commands() {
    let cluster = Cluster::start(1, &["--http-token=open sesame"]);
    let mut client = cluster[0].connect().unwrap();
    store_every_type(&mut client);
    run_all(&mut client, &["ACL SETUSER ann on >pässword ~app:* +@read", "CONFIG SET requirepass secret"]);
    let Some(mut browser) = Browser::open(&cluster[0]) else { return };
    browser.enter("#token-text", "open");
    browser.sees("#token-wrong", "Wrong token");
    assert_eq!(browser.text("main"), "");
    browser.enter("#token-text", "open sesame");
    browser.click("Key browser");
    browser.enter("#login-password", "");
    browser.sees("#login-wrong", "NOAUTH");
    browser.enter("#login-password", "wrong");
    browser.sees("#login-wrong", "WRONGPASS");
    browser.enter("#login-password", "secret");
    list_keys(&mut browser);
    page_through_values(&mut browser);
    browser.click("Delete");
    browser.click("Cancel");
    assert_eq!(client.words("DBSIZE").unwrap().integer(), 157);
    browser.click("Delete");
    browser.click("Delete");
    browser.sees("#found-rest", "6 keys.");
    assert_eq!(client.command(&[b"EXISTS", b"app:\xff\n"]).unwrap().integer(), 0);
    use_the_console(&mut browser);

    browser.click("Log out");
    browser.until("!/app:|other:/.test(document.querySelector('main').textContent)");
    browser.fill("#login-name", "ann");
    browser.enter("#login-password", "pässword");
    assert!(run(&mut browser, "GET other:1").starts_with("(error) NOPERM"));
    browser.click("Key browser");
    browser.click("List");
    browser.enter("#pattern", "*[1t]");
    browser.sees("#found-rest", "3 keys. 15 not shown");
    browser.click("app:list");
    browser.sees("#value-tools :disabled", "Add element");
    browser.sees("#delete:disabled", "Delete");
    run_all(&mut client, &["ACL SETUSER ann off"]);
    browser.click("Refresh");
    browser.sees("#login-wrong", "WRONGPASS");
}

#[test]
fn with_a_password_and_no_token_the_data_needs_a_login() {
    let cluster = Cluster::start(1, &[]);
    let mut client = cluster[0].connect().unwrap();
    let users = ["ACL SETUSER app on >a ~* +@read", "ACL SETUSER ann on >pässword: +larder|status +ping"];
    run_all(&mut client, &[&users[..], &["CONFIG SET requirepass secret"]].concat());
    for page in ["status", "cluster", "history", "events", "keys"] {
        assert_eq!(cluster[0].http(&format!("/{page}.json")).unwrap().0, 401, "{page}");
    }
    assert_eq!(["/metrics", "/readyz"].map(|path| cluster[0].http(path).unwrap().0), [200; 2]);
    let Some(mut browser) = Browser::open(&cluster[0]) else { return };
    browser.sees("#token", "requires a login");
    browser.enter("#token-text", "wrong");
    browser.sees("#token-wrong", "password is wrong");
    assert_eq!(client.words("ACL LOG").unwrap().elements().len(), 1);
    browser.fill("#token-name", "app");
    browser.enter("#token-text", "a");
    browser.sees("#token-wrong", "lacks the permission");
    assert_eq!(browser.text("main"), "");
    browser.fill("#token-name", "ann");
    browser.enter("#token-text", "pässword:");
    browser.sees("#health", "healthy");
    browser.sees("#user", "ann");
    browser.until("sessionStorage.length === 0");
    browser.click("Log out");
    browser.sees("#token", "requires a login");
}

/// Stores 150 keys `other:N`, and 7 keys `app:*`, whose collections have 250 elements.
fn store_every_type(client: &mut Client) {
    let each = |words: fn(usize) -> String| (0..250).map(words).collect::<Vec<_>>().join(" ");
    let (members, pairs) = (each(|n| format!("m{n}")), each(|n| format!("{n} m{n}")));
    // Long values make it a hash table, which HSCAN returns in pages.
    let fields = each(|n| format!("m{n} {}", "v".repeat(70)));
    run_all(client, &[&format!("RPUSH app:list {members}"), &format!("SADD app:set {members}")]);
    run_all(client, &[&format!("ZADD app:zset {pairs}"), &format!("HSET app:hash {fields}")]);
    run_all(client, &[&format!("SET app:string {}end EX 7000", "€".repeat(6000))]);
    for n in 0..250 {
        run_all(client, &[&format!("XADD app:stream {}-0 f m{n}", n + 1), &format!("SET other:{} 1", n % 150)]);
    }
    client.command(&[b"SET", b"app:\xff\n", &[MARKUP.as_bytes(), b"\x00\xfe\xe2\x80\xae"].concat()]).unwrap();
}

fn list_keys(browser: &mut Browser) {
    browser.click("List");
    browser.sees("#found-rest", "100 keys so far.");
    browser.click("Load more");
    browser.sees("#found-rest", "157 keys.");
    browser.fill("#type", "zset");
    browser.enter("#pattern", "app:*");
    browser.sees("#found-rest", "1 key.");
    browser.fill("#type", "");
    browser.click("Search");
    browser.sees("#found-rest", "7 keys.");
    browser.until(r"/string\t1 h \d+ min\t\d+ KiB/.test(document.querySelector('#found').innerText)");
}

fn page_through_values(browser: &mut Browser) {
    let mut all_pages = |key: &str| {
        browser.click(key);
        browser.sees("#key-facts", "in memory");
        let mut text = browser.text("#value .data");
        for page in 2.. {
            if browser.text("#next:enabled").is_empty() {
                break;
            }
            browser.click("Next");
            browser.sees("#page", &format!("Page {page}"));
            text = format!("{text}\n{}", browser.text("#value .data"));
        }
        text
    };
    for key in ["app:hash", "app:list", "app:set", "app:zset", "app:stream"] {
        let text = all_pages(key);
        let mut shown: Vec<usize> =
            text.split_whitespace().filter_map(|word| word.strip_prefix('m')?.parse().ok()).collect();
        shown.sort_unstable();
        assert_eq!(shown, Vec::from_iter(0..250), "{key}");
    }
    assert_eq!(all_pages("app:string"), format!("{}\n{}end", "€".repeat(5462), "€".repeat(538)));
    assert_eq!(all_pages(r#""app:\xff\n""#), format!(r"{MARKUP}\x00\xfe\xe2\x80\xae"));
    browser.until("document.images.length === 0");
}

/// Enters a line in the console, and returns its output.
fn run(browser: &mut Browser, line: &str) -> String {
    browser.enter("#command", line);
    browser.sees("#transcript li:last-child:not(:has(.waiting)) p", line);
    browser.text("#transcript li:last-child pre")
}

fn use_the_console(browser: &mut Browser) {
    browser.click("Console");
    for (line, begins) in [
        (r#"SET "a b" "<b>\xff\"é""#, "OK"),
        ("get 'a b'", r#""<b>\xff\"é""#),
        ("XRANGE app:stream - + COUNT 1", "1) 1) \"1-0\"\n   2) 1) \"f\"\n      2) \"m0\""),
        ("GET \"open", "(error) Invalid argument"),
        ("SELECT 99", "(error) ERR DB index"),
        ("SELECT 2", "OK"),
        ("GET 'a b'", "(nil)"),
        ("MULTI", "(commands are held"),
        ("INCRBY n 7", "(held)"),
        ("EXEC", "1) (integer) 7"),
        ("BLPOP k 0", "(error) BLPOP is not available"),
        ("INFO server", "# Server\n"),
    ] {
        let output = run(browser, line);
        assert!(output.starts_with(begins), "{line}: {output}");
    }
    browser.enter("#command", "FLUSHALL");
    browser.click("Cancel");
    assert_eq!(run(browser, "DBSIZE"), "(integer) 1");
}

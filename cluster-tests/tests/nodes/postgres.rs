//! `larder follow` between PostgreSQL and Larder.

mod coverage;
mod isolation;
mod safety;

use cluster_harness::process::{Authority, Cluster, Follow, Postgres, Value, View, free_ports, leave_out, wait_until};
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Stdio};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(30);
const USERS: &str = "CREATE TABLE users (id int PRIMARY KEY, name text);
    INSERT INTO users SELECT generate_series(1, 9); CREATE PUBLICATION larder FOR TABLE users";

/// Both servers. Each key in these tests is named as its only tag.
struct Site {
    postgres: Postgres,
    cluster: Cluster,
    /// The node and the database that the test uses.
    node: usize,
    database: u8,
}

impl Site {
    fn start(nodes: usize, schema: &str) -> Option<Self> {
        Self::with(Cluster::start(nodes, &[]), schema)
    }

    fn with(cluster: Cluster, schema: &str) -> Option<Self> {
        let postgres = match Postgres::start() {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                leave_out("PostgreSQL");
                return None;
            }
            started => started.unwrap(),
        };
        postgres.sql(schema);
        Some(Self { postgres, cluster, node: 0, database: 0 })
    }

    fn spawn(&self, url: &str, flags: &str) -> Follow {
        let line = format!("{url} --node {} -n {} {flags}", self.cluster[0].address(), self.database);
        Follow::start(&line.split_whitespace().collect::<Vec<_>>())
    }

    /// Starts a feed, and waits until it follows.
    fn follow(&self, flags: &str) -> Follow {
        let follow = self.spawn(&self.postgres.url("postgres"), &format!("--max-lag 1s {flags}"));
        follow.wait_log("following the publication");
        follow
    }

    /// Runs a command, until it succeeds.
    fn call(&self, command: &[&str]) -> Value {
        let words: Vec<_> = command.iter().map(|word| word.as_bytes()).collect();
        let attempt = || {
            let mut client = self.cluster[self.node].connect()?;
            client.words(&format!("SELECT {}", self.database))?;
            match client.command(&words)? {
                Value::Error(text) => Err(std::io::Error::other(text)),
                reply => Ok(reply),
            }
        };
        wait_until(command[0], LIMIT, attempt).0
    }

    fn store(&self, tags: &[&str]) {
        for tag in tags {
            assert_eq!(self.call(&["CACHE.SET", tag, "cached", "TAGS", "1", tag]).text(), "OK");
        }
    }

    /// Waits until, at one moment, the keys `gone` are misses and the keys `kept` are hits. A hit shows that the
    /// misses are not due to lag.
    #[track_caller]
    fn expect(&self, gone: &[&str], kept: &[&str]) {
        let keys = [gone, kept].concat();
        wait_until(&format!("{gone:?} are misses"), LIMIT, || {
            let values = self.call(&[&["MGET"], &keys[..]].concat());
            let hits = keys.iter().zip(values.elements()).filter(|(_, value)| value.text() == "cached");
            let hits: Vec<&str> = hits.map(|(key, _)| *key).collect();
            if hits == kept { Ok(()) } else { Err(format!("the hits are {hits:?}, not {kept:?}")) }
        });
    }

    /// Checks that `sql` invalidates the tags `gone`, and not the tags `kept`.
    #[track_caller]
    fn change(&self, sql: &str, gone: &[&str], kept: &[&str]) {
        let all = [gone, kept].concat();
        self.store(&all);
        self.expect(&[], &all);
        self.postgres.sql(sql);
        self.expect(gone, kept);
    }

    /// Waits until `gone` are misses while a new tagged key is a hit.
    #[track_caller]
    fn expect_flushed(&self, gone: &[&str]) {
        wait_until(&format!("{gone:?} are invalidated"), LIMIT, || {
            self.store(&["new"]);
            let values = self.call(&[&["MGET", "new"], gone].concat());
            let hits: Vec<_> = values.elements().iter().map(|value| value.text() == "cached").collect();
            if hits[0] && !hits[1..].contains(&true) { Ok(()) } else { Err(format!("{hits:?}")) }
        });
    }

    /// Waits until the feed has dealt with all commits so far, DDL included.
    fn settle(&self) {
        // The heartbeat that confirms this message reads the catalog after it.
        self.postgres.sql("SELECT pg_logical_emit_message(true, '', '')");
        self.postgres.wait_confirmed();
    }

    /// As [`Site::change`], for statements that may invalidate more than once.
    #[track_caller]
    fn migrate(&self, sql: &str, gone: &[&str], kept: &[&str]) {
        self.change(sql, gone, kept);
        self.settle();
        self.expect(gone, kept);
    }

    /// Checks that the keys `hidden` are misses even if they are stored anew, unlike the keys `kept`.
    #[track_caller]
    fn expect_hidden(&self, hidden: &[&str], kept: &[&str]) {
        self.settle();
        self.store(hidden);
        self.expect(hidden, kept);
    }

    /// Starts a psql, and waits until it has run `sql`.
    fn open(&self, sql: &str) -> Child {
        let mut psql = self.session(&format!("{sql}; SELECT 'done'"));
        assert!(BufReader::new(psql.stdout.as_mut().unwrap()).lines().any(|line| line.unwrap() == "done"), "{sql}");
        psql
    }

    /// Kills a feed, and waits until Postgres has noticed.
    fn kill(&self, follow: Follow) {
        drop(follow);
        self.postgres.wait_for("SELECT NOT active FROM pg_replication_slots");
    }

    /// Starts a psql that runs `sql`, and then waits for more.
    fn session(&self, sql: &str) -> Child {
        let mut command = self.postgres.psql();
        let mut psql = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
        writeln!(psql.stdin.as_mut().unwrap(), "{sql};").unwrap();
        psql
    }

    #[track_caller]
    fn refuses(&self, url: &str, flags: &str, code: i32, advice: &str) {
        let (exit, log) = self.spawn(url, flags).wait_exit();
        assert!(exit == Some(code) && log.contains(advice), "{exit:?}, without {advice:?}: {log}");
        assert!(!log.contains(Postgres::PASSWORD) && !log.contains("hunter2"), "{log}");
    }
}

/// Ends a session with a last statement.
fn finish(mut psql: Child, sql: &str) {
    writeln!(psql.stdin.as_mut().unwrap(), "{sql};").unwrap();
    assert!(psql.wait().unwrap().success());
}

#[test]
fn changes_invalidate_their_tags() {
    let schema = "CREATE TABLE users (id int PRIMARY KEY, name text);
        CREATE SCHEMA sales;
        CREATE TABLE sales.lines (line int, day date, note text, PRIMARY KEY (day, line) INCLUDE (note));
        CREATE TABLE orders (id int PRIMARY KEY, user_id int, label text);
        ALTER TABLE orders REPLICA IDENTITY FULL, ALTER label SET STORAGE EXTERNAL;
        CREATE TABLE events (id int PRIMARY KEY) PARTITION BY RANGE (id);
        CREATE TABLE early PARTITION OF events FOR VALUES FROM (0) TO (10);
        CREATE TABLE late PARTITION OF events FOR VALUES FROM (10) TO (20);
        CREATE TABLE unpublished (id int);
        ALTER DATABASE postgres SET DateStyle = German;
        CREATE PUBLICATION \"Shop's\" FOR TABLE users, sales.lines, orders, events";
    let Some(mut site) = Site::start(1, schema) else { return };
    site.database = 3;
    let follow = site.follow("--publication Shop's --tag orders.user_id=users --tag public.orders.label=labels");
    site.call(&["SET", "plain", "cached"]);

    site.change("INSERT INTO users VALUES (1), (2)", &["users", "users:1", "users:2"], &["users:3", "orders"]);
    site.change("UPDATE users SET name = 'Ada' WHERE id = 1", &["users", "users:1"], &["users:2"]);
    site.change("UPDATE users SET id = 3 WHERE id = 1", &["users:1", "users:3"], &["users:2"]);
    site.change("DELETE FROM users WHERE id = 3", &["users", "users:3"], &["users:2"]);
    site.change("BEGIN; DELETE FROM users; ROLLBACK; INSERT INTO users VALUES (4)", &["users:4"], &["users:2"]);
    site.change("SET synchronous_commit = off; DELETE FROM users WHERE id = 4", &["users:4"], &["users:2"]);
    let line = "INSERT INTO sales.lines VALUES (7, '2024-02-29')";
    site.change(line, &["sales.lines", "sales.lines:2024-02-29:7"], &["lines"]);
    site.change("INSERT INTO events VALUES (1)", &["events", "events:1"], &["early", "events:11"]);
    site.change("UPDATE events SET id = 11", &["events:1", "events:11"], &["events:2"]);

    // The label is a TOAST value, and longer than a tag.
    let label = &format!("labels:{}", "x".repeat(9000))[..1024];
    site.change("INSERT INTO orders VALUES (1, 5, repeat('x', 9000))", &["orders:1", "users:5", label], &["users"]);
    site.change("UPDATE orders SET user_id = 6", &["users:5", "users:6", label], &["users:7"]);
    site.change("DELETE FROM orders", &["orders:1", "users:6", label], &["users:5"]);

    site.change("INSERT INTO users SELECT generate_series(100, 5100)", &["users:100", "users:5100"], &["users:99"]);
    site.expect(&[], &["plain"]);

    // The slot advances while the published tables are idle.
    site.postgres.sql("INSERT INTO unpublished VALUES (1)");
    site.postgres.wait_confirmed();
    site.cluster[0].wait_for(View::Metrics, "larder_cache_feed_lag_seconds{");
    let (code, log) = follow.stop();
    assert!(code == Some(0) && log.contains("max_slot_wal_keep_size") && !log.contains(Postgres::PASSWORD), "{log}");
}

#[test]
fn keys_are_invalidated_in_all_their_forms() {
    let schema = "CREATE EXTENSION citext; CREATE DOMAIN email AS citext; CREATE DOMAIN price AS numeric(9, 2);
        CREATE COLLATION caseless (provider = icu, locale = 'und-u-ks-level2', deterministic = false);
        CREATE TABLE n (a price, b float8, c char(4), d text, PRIMARY KEY (a, b, c, d));
        CREATE TABLE \"T\" (a email, b text COLLATE caseless, c timestamptz, PRIMARY KEY (a, b, c));
        CREATE PUBLICATION larder FOR ALL TABLES";
    let Some(site) = Site::start(1, schema) else { return };
    let _follow = site.follow("");
    let forms = ["n:1.50:1e-07:Ab  :1.0", "n:1.5:0.0000001:Ab:1.0"];
    site.change("INSERT INTO n VALUES (1.5, 1e-7, 'Ab', '1.0')", &forms, &["n:1.5:0.0000001:Ab:1"]);
    let forms = [
        "T:Ä:B:2024-02-29 10:00:00.1209+00",
        "T:ä:b:2024-02-29 10:00:00.1209+00",
        "T:Ä:B:2024-02-29 10:00:00.12+00",
        "T:ä:b:2024-02-29 10:00:00.12+00",
    ];
    site.change("INSERT INTO \"T\" VALUES ('Ä', 'B', '2024-02-29 11:00:00.1209+01')", &forms, &["T:other"]);
}

#[test]
fn tagged_keys_are_misses_without_a_feed_and_a_standby_takes_over() {
    let Some(site) = Site::start(1, USERS) else { return };
    let url = site.postgres.url("postgres");
    site.store(&["users:from before"]);
    site.call(&["SET", "plain", "cached"]);
    let first = site.follow("");
    site.expect_flushed(&["users:from before"]);
    site.change("DELETE FROM users WHERE id = 1", &["users:1"], &["users:2", "users:3"]);

    drop(first);
    site.expect(&["users:2", "users:3"], &["plain"]);
    site.postgres.sql("DELETE FROM users WHERE id = 2");
    let second = site.follow("");
    site.expect(&["users:2"], &["users:3"]);

    let standby = site.spawn(&url, "--max-lag 1s");
    standby.wait_log("standing by");
    site.refuses(&url, "--drop", 1, "Stop every larder follow");
    drop(second);
    site.change("DELETE FROM users WHERE id = 4", &["users:4"], &["users:5"]);
    site.expect(&[], &["users:3"]);

    site.kill(standby);
    assert_eq!(site.spawn(&url, "--drop").wait_exit().0, Some(0));
    assert_eq!(site.postgres.sql("SELECT count(*) FROM pg_replication_slots"), "0");
    site.expect_flushed(&["users:3"]);
    assert!(!site.cluster[0].http("/metrics").unwrap().1.contains("larder_cache_feed_lag_seconds{"));
    assert_eq!(site.spawn(&url, "--drop").wait_exit().0, Some(0));
}

#[test]
fn a_slot_that_has_missed_changes_invalidates_its_tables() {
    let Some(site) = Site::start(1, USERS) else { return };
    let drop_slot = "SELECT pg_drop_replication_slot('larder')";
    let fill = "SELECT pg_logical_emit_message(true, '', ''), pg_switch_wal()";
    let mut follow = site.follow("");
    for statements in [
        &[drop_slot][..],
        &[drop_slot, "SELECT pg_create_logical_replication_slot('larder', 'pgoutput')"],
        &[fill, "SELECT pg_replication_slot_advance('larder', pg_current_wal_lsn())"],
        &["DROP PUBLICATION larder", "UPDATE users SET name = ''", "CREATE PUBLICATION larder FOR TABLE users"],
        &["ALTER SYSTEM SET max_slot_wal_keep_size = 0", "SELECT pg_reload_conf()", fill, fill, "CHECKPOINT"],
    ] {
        site.change("UPDATE users SET name = '' WHERE id = 1", &["users:1"], &["users:0"]);
        site.kill(follow);
        statements.iter().for_each(|sql| drop(site.postgres.sql(sql)));
        follow = site.follow("");
        // Only the stream shows that a slot cannot be decoded. Its replacement passes the first wait by itself.
        site.settle();
        site.settle();
        site.expect_flushed(&["users:0"]);
    }
    follow.wait_log("dropping the slot");
}

#[test]
fn a_feed_survives_restarts_of_postgres_and_the_loss_of_its_node() {
    let Some(mut site) = Site::start(3, USERS) else { return };
    let _follow = site.follow("");
    site.change("DELETE FROM users WHERE id = 1", &["users:1"], &["users:0"]);

    site.postgres.stop();
    site.expect(&["users:0"], &[]);
    site.postgres.start_again();
    site.change("DELETE FROM users WHERE id = 2", &["users:2"], &["users:9"]);
    site.expect(&[], &["users:0"]);

    // The feed was given only this node.
    site.store(&["users:3"]);
    site.cluster[0].kill();
    site.node = 1;
    site.postgres.sql("DELETE FROM users WHERE id = 3");
    site.expect(&["users:3"], &["users:0"]);

    // A crash may lose commits that clients have read.
    site.postgres.crash();
    site.postgres.start_again();
    site.expect_flushed(&["users:0"]);
    site.change("DELETE FROM users WHERE id = 4", &["users:4"], &["users:9"]);
}

/// One of the nodes has the key with the feed's progress.
#[test]
fn with_one_replica_a_feed_goes_on_while_a_node_is_stopped() {
    let cluster = Cluster::start(3, &["--replicas", "1", "--on-partition-loss", "miss"]);
    let Some(mut site) = Site::with(cluster, USERS) else { return };
    let _follow = site.follow("");
    for stopped in 0..3 {
        site.node = (stopped + 1) % 3;
        let (ranges, port) = (site.cluster.leaders(site.node).unwrap(), site.cluster[stopped].ports().cluster);
        let is_served = |key: &String| {
            let slot = site.call(&["CLUSTER", "KEYSLOT", key]).integer() as u16;
            ranges.iter().any(|range| (range.start..=range.end).contains(&slot) && range.ports[0] != port)
        };
        let keys: Vec<String> = (1..=9).map(|id| format!("users:{id}")).filter(is_served).collect();
        site.cluster[stopped].stop(LIMIT);
        let id = keys[0].strip_prefix("users:").unwrap();
        site.change(&format!("UPDATE users SET name = 'n{stopped}' WHERE id = {id}"), &[&keys[0]], &[&keys[1]]);
        site.cluster[stopped].start_again();
        site.cluster.wait_ready();
    }
}

#[test]
fn a_commit_is_invalidated_only_once_it_is_visible() {
    let Some(site) = Site::start(1, USERS) else { return };
    let _follow = site.follow("");

    // An open transaction, whose log is not flushed, does not hold up the heartbeats.
    let mut open = site.session("BEGIN; DELETE FROM users WHERE id = 9");
    site.postgres.wait_for("SELECT count(*) = 1 FROM pg_stat_activity WHERE state = 'idle in transaction'");
    let end = site.postgres.sql("SELECT pg_current_wal_insert_lsn()");
    site.postgres.wait_for(&format!("SELECT confirmed_flush_lsn >= '{end}' FROM pg_replication_slots"));

    // This commit is streamed, but waits for a replica that does not exist.
    site.postgres.set("synchronous_standby_names", "absent");
    site.postgres.sql("CHECKPOINT");
    site.change("SET synchronous_commit = local; DELETE FROM users WHERE id = 2", &["users:2"], &["users:0"]);
    let mut waiting = site.session("DELETE FROM users WHERE id = 1");
    site.postgres.wait_for("SELECT count(*) = 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep'");
    site.expect(&["users:0"], &[]);
    // A client reads the old row, long after the commit was streamed.
    assert_eq!(site.postgres.sql("SELECT id FROM users WHERE id = 1"), "1");
    site.store(&["users:1"]);
    site.postgres.sql("SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'");
    site.expect(&["users:1"], &["users:0"]);
    assert!(open.wait().unwrap().success() && waiting.wait().unwrap().success());
}

#[test]
fn errors_say_what_to_do() {
    let schema = "CREATE TABLE users (id int PRIMARY KEY, team int); CREATE TABLE keyless (id int);
        CREATE TABLE silent (id int PRIMARY KEY); ALTER TABLE silent REPLICA IDENTITY NOTHING;
        CREATE TABLE events (id int PRIMARY KEY) PARTITION BY HASH (id);
        CREATE PUBLICATION larder FOR TABLE users; CREATE PUBLICATION empty;
        CREATE PUBLICATION keyless FOR TABLE keyless; CREATE PUBLICATION silent FOR TABLE silent;
        CREATE PUBLICATION inserts FOR TABLE users WITH (publish = 'insert');
        CREATE PUBLICATION root FOR TABLE events WITH (publish_via_partition_root)";
    let Some(mut site) = Site::start(1, schema) else { return };
    let url = site.postgres.url("postgres");
    site.postgres.sql("SELECT pg_create_physical_replication_slot('physical')");
    for (flags, code, advice) in [
        ("--publication absent", 1, "CREATE PUBLICATION \"absent\" FOR TABLE"),
        ("--publication empty", 1, "ADD TABLE"),
        ("--publication keyless", 1, "ALTER TABLE public.keyless ADD PRIMARY KEY"),
        ("--publication silent", 1, "ALTER TABLE public.silent REPLICA IDENTITY FULL"),
        ("--publication inserts", 1, "SET (publish = 'insert, update, delete, truncate')"),
        ("--publication root", 1, "SET (publish_via_partition_root = false)"),
        ("--tag users.team=teams", 1, "ALTER TABLE public.users REPLICA IDENTITY FULL"),
        ("--tag users.absent=teams", 1, "has no column absent"),
        ("--tag keyless.id=teams", 1, "public.keyless has no replica identity"),
        ("--tag events.id=teams", 1, "ADD TABLE public.events"),
        ("--tag absent.id=teams", 1, "does not exist"),
        ("--ignore :", 2, "such as users"),
        ("--slot physical", 1, "Choose another --slot"),
        ("--slot physical --drop", 1, "Choose another --slot"),
        ("--user absent --password hunter2", 1, "LARDER_PASSWORD"),
        (&format!("-p {}", free_ports(1)[0]), 3, "Larder"),
        ("--tag users", 2, "TABLE.COLUMN=PREFIX"),
        ("--max-lag 5", 2, "such as 500ms"),
    ] {
        site.refuses(&url, flags, code, advice);
    }
    if site.postgres.version() >= 15 {
        site.postgres.sql("CREATE PUBLICATION filter FOR TABLE users WHERE (id > 1)");
        site.postgres.sql("CREATE PUBLICATION list FOR TABLE users (id)");
        site.refuses(&url, "--publication filter", 1, "a row filter or a column list");
        site.refuses(&url, "--publication list", 1, "a row filter or a column list");
    }
    site.refuses(&site.postgres.url("postgres:hunter2"), "", 1, "PGPASSWORD");
    site.refuses(&format!("{url}?sslmode=require"), "", 1, "ssl = on");
    site.postgres.sql(&format!("CREATE ROLE reader LOGIN PASSWORD '{}'", Postgres::PASSWORD));
    site.refuses(&site.postgres.url("reader"), "", 1, "ALTER ROLE \"reader\" REPLICATION");
    assert_eq!(site.postgres.sql("SELECT slot_name FROM pg_replication_slots"), "physical");

    site.postgres.set("synchronous_standby_names", "*");
    site.refuses(&url, "", 1, "List the replicas there by name");
    site.postgres.sql("ALTER SYSTEM SET wal_level = replica");
    site.postgres.stop();
    site.refuses(&url, "", 3, "cannot connect to Postgres");
    site.postgres.start_again();
    site.refuses(&url, "", 1, "ALTER SYSTEM SET wal_level = logical");
}

#[test]
fn a_feed_works_over_tls_with_few_permissions() {
    let Some(mut site) = Site::start(1, USERS) else { return };
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [authority, other] = [0, 1].map(|at| Authority::new(directories[at].path()));
    site.postgres.use_tls(&authority);
    let role = format!("CREATE ROLE feed LOGIN REPLICATION PASSWORD '{}'", Postgres::PASSWORD);
    site.postgres.sql(&format!("SET password_encryption = 'scram-sha-256'; {role}"));
    let user = "ACL SETUSER feed on >hunter2 ~* +cache.invalidate +cache.feed +time +get +set +del +select";
    site.call(&user.split(' ').collect::<Vec<_>>());
    let url = |query: &str| format!("{}?{query}", site.postgres.url("feed"));

    let verified =
        |authority: &Authority| url(&format!("sslmode=verify-full&sslrootcert={}", authority.path("ca.pem")));
    site.refuses(&verified(&other), "", 1, "Check sslmode and sslrootcert");
    for url in [verified(&authority), url("")] {
        let follow = site.spawn(&url, "--max-lag 1s --user feed --password hunter2");
        follow.wait_log("following the publication");
        site.change("UPDATE users SET name = '' WHERE id = 1", &["users:1"], &["users:2"]);
        site.postgres.wait_for("SELECT ssl FROM pg_stat_ssl JOIN pg_replication_slots ON pid = active_pid");
        // Otherwise the next feed would repeat the invalidation.
        site.postgres.wait_confirmed();
        site.kill(follow);
    }
    assert_eq!(site.spawn(&url(""), "--drop --user feed --password hunter2").wait_exit().0, Some(0));
}

#[test]
fn a_feed_and_its_standby_learn_of_nodes_that_join_later() {
    let Some(mut site) = Site::start(1, USERS) else { return };
    let feeds = [site.follow(""), site.spawn(&site.postgres.url("postgres"), "--max-lag 1s")];
    feeds[1].wait_log("standing by");
    site.cluster.add();
    feeds.iter().for_each(|feed| feed.wait_log("known nodes of Larder: 2"));
}

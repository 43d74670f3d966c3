//! A tag of a followed table is either covered or a miss.

use super::{LIMIT, Site, wait_until};

const SHOP: &str = "CREATE TABLE users (id int PRIMARY KEY); CREATE TABLE orders (id int PRIMARY KEY, team int);
    ALTER TABLE orders REPLICA IDENTITY FULL; CREATE PUBLICATION larder FOR TABLE users, orders;
    CREATE TABLE events (number int PRIMARY KEY) PARTITION BY LIST (number);
    CREATE TABLE first PARTITION OF events FOR VALUES IN (1)";
const KEPT: &[&str] = &["users:0"];

#[test]
fn a_table_that_leaves_the_publication_is_a_miss_until_it_returns_or_is_ignored() {
    let Some(site) = Site::start(1, SHOP) else { return };
    let follow = site.follow("--tag orders.team=teams");
    let swap = "ALTER TABLE orders RENAME TO former; CREATE TABLE orders (id int PRIMARY KEY, team int)";
    let (affected, remedy) = (&["orders:1", "teams:1"], "ALTER PUBLICATION larder ADD TABLE public.orders");
    site.migrate(swap, affected, KEPT);
    follow.wait_log(remedy);
    site.expect_hidden(affected, KEPT);
    wait_until("the status names the table", LIMIT, || {
        let status = site.call(&["LARDER", "STATUS", "JSON"]).text().to_string();
        if status.contains("orders, teams") { Ok(()) } else { Err(status) }
    });
    site.change("INSERT INTO former VALUES (1)", &["former:1"], &["former:2"]);

    // A feed that exists starts despite the problem, and remembers the name.
    site.kill(follow);
    let follow = site.follow("--tag orders.team=teams");
    follow.wait_log("tags of orders are misses");
    site.expect_hidden(affected, KEPT);
    site.migrate(remedy, &[], KEPT);
    site.change("INSERT INTO orders VALUES (2, 2)", &["orders:2", "teams:2"], &["orders:0", "teams:0"]);
    site.expect(affected, KEPT);

    site.kill(follow);
    site.postgres.sql("ALTER PUBLICATION larder DROP TABLE orders; DROP TABLE former");
    let follow = site.follow("");
    site.expect_hidden(&["orders:1", "teams:1", "former:1"], KEPT);
    site.migrate("CREATE VIEW former AS SELECT 1", &[], KEPT);
    follow.wait_log("public.former is unlogged, foreign or a view");
    site.kill(follow);
    let follow = site.follow("--ignore public.orders --ignore teams --ignore former");
    site.settle();
    site.store(&["orders:0", "teams:0"]);
    site.expect(affected, &["orders:0", "teams:0", "users:0"]);
    assert!(!follow.log().contains("are misses"));
}

#[test]
fn children_and_partitions_must_be_published() {
    let Some(site) = Site::start(1, &format!("{SHOP}; ALTER PUBLICATION larder ADD TABLE first")) else { return };
    let follow = site.follow("--tag orders.team=teams");
    let affected = &["orders:1", "teams:1", "events:1"];
    let create = "CREATE TABLE rush (code text PRIMARY KEY) INHERITS (orders); CREATE TABLE night () INHERITS (rush);
        CREATE TABLE second PARTITION OF events FOR VALUES IN (2)";
    site.migrate(create, affected, KEPT);
    site.expect_hidden(affected, KEPT);
    follow.wait_log("ADD TABLE public.second");
    // Without ONLY, this would also publish the child, which has no replica identity.
    follow.wait_log("ADD TABLE ONLY public.rush");
    site.migrate("ALTER PUBLICATION larder ADD TABLE second, ONLY rush", &[], KEPT);
    follow.wait_log("public.night has no replica identity");
    site.change("INSERT INTO events VALUES (2)", &["events:2"], &["events:1"]);
    site.expect_hidden(&["orders:1", "rush:a"], KEPT);

    site.migrate("ALTER TABLE night REPLICA IDENTITY FULL; ALTER PUBLICATION larder ADD TABLE night", &[], KEPT);
    for sql in ["INSERT INTO night VALUES (1, 7, 'a')", "DELETE FROM orders"] {
        site.change(sql, &["orders", "orders:1", "rush:a", "teams:7"], &["orders:2", "rush:b", "teams:8"]);
    }
}

#[test]
fn ddl_is_noticed_even_if_it_was_undone() {
    let Some(site) = Site::start(1, &format!("{SHOP}; ALTER PUBLICATION larder ADD TABLE events")) else { return };
    let mut cases = vec![
        ("orders:1", "ALTER PUBLICATION larder DROP TABLE orders; ALTER PUBLICATION larder ADD TABLE orders"),
        ("orders:1", "ALTER TABLE orders RENAME TO former; ALTER TABLE former RENAME TO orders"),
        ("events:1", "ALTER TABLE first SET UNLOGGED; ALTER TABLE first SET LOGGED"),
        (
            "events:1",
            "ALTER TABLE events DETACH PARTITION first; ALTER TABLE events ATTACH PARTITION first FOR VALUES IN (1)",
        ),
        ("events:2", "CREATE TABLE brief PARTITION OF events DEFAULT; INSERT INTO events VALUES (2); DROP TABLE brief"),
    ];
    site.postgres
        .sql("CREATE TYPE state AS ENUM ('new'); CREATE DOMAIN states AS state[]; ALTER TABLE orders ADD s states");
    cases.push((
        "orders:1",
        "ALTER TYPE state RENAME VALUE 'new' TO 'old'; ALTER TYPE state RENAME VALUE 'old' TO 'new'",
    ));
    if site.postgres.version() >= 15 {
        site.postgres.sql("CREATE SCHEMA s CREATE TABLE t (id int PRIMARY KEY)");
        site.postgres.sql("ALTER PUBLICATION larder ADD TABLES IN SCHEMA s");
        cases.push(("s.t:1", "ALTER TABLE s.t SET SCHEMA public; ALTER TABLE t SET SCHEMA s"));
    }
    let mut follow = site.follow("");
    for (tag, statements) in cases {
        site.migrate(statements, &[tag], KEPT);
        site.store(&[tag]);
        site.kill(follow);
        statements.split(';').for_each(|sql| drop(site.postgres.sql(sql)));
        follow = site.follow("");
        site.settle();
        site.expect(&[tag], KEPT);
    }
}

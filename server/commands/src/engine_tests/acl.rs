//! Tests of [`larder_engine::acl`].

use larder_base::ids::{DatabaseNo, UserNo};
use larder_engine::acl::denials::{Denial, Denials, Origin, Reason};
use larder_engine::acl::user::{User, join_selectors};
use larder_engine::acl::{Call, Refused, RuleError};
use larder_engine::spec::lookup::Lookup;
use larder_protocol::Args;

fn user(rules: &str) -> User {
    let mut user = User::new(b"u".to_vec(), UserNo(1));
    for rule in join_selectors(rules.split(' ').map(str::as_bytes)).unwrap() {
        user.apply(&rule, false).unwrap_or_else(|error| panic!("{}: {error}", rule.escape_ascii()));
    }
    user
}

fn check(user: &User, line: &str) -> Result<(), Refused> {
    let mut end = 0;
    let ranges: Vec<(u32, u32)> = line
        .split(' ')
        .map(|word| {
            let start = end;
            end += word.len() as u32 + 1;
            (start, end - 1)
        })
        .collect();
    let args = Args::new(line.as_bytes(), &ranges);
    let entry = Lookup::global().find(args).ok().unwrap();
    user.check(&Call { entry, args, database: DatabaseNo::FIRST })
}

/// As Redis 8.2 shows them.
#[test]
fn a_password_is_compared_whole() {
    let user = user("on >secret");
    assert!(user.accepts(b"secret"));
    for wrong in [&b""[..], b"secre", b"secret\0", b"Secret"] {
        assert!(!user.accepts(wrong));
    }
}

#[test]
fn a_rule_replaces_what_was_said_of_the_same_command() {
    for (rules, shown) in [
        ("", "-@all"),
        ("+@all -@dangerous +config|get -get +@read", "+@all -@dangerous +config|get -get +@read"),
        ("+@read +get -@hash +client|list +select|0 -set", "-@all +@read +get -@hash +client|list +select|0 -set"),
        ("+client|list -client +client|kill -client|kill", "-@all -client -client|kill"),
        ("-get +@string +@all", "+@all"),
        ("+GET -get +Get", "-@all +get"),
        // Redis has these commands, Larder does not.
        ("+@all -debug +PSYNC +cluster|slaves -debug|sleep", "+@all -debug +psync +cluster|slaves -debug|sleep"),
    ] {
        let rules = format!("{rules} on");
        assert_eq!(user(rules.trim()).selectors()[0].commands(), shown, "{rules}");
    }
}

#[test]
fn rules_make_the_same_user_again() {
    let rules = "on #30c952fab122c3f9759f02a6d95c3758b246b4fee239957b2d4fee46e26170c4 ~a* %R~b %W~b %R~c &n* db=3,1 +@all -@admin \
                 (~x +get) (%W~y allchannels resetdbs +set)";
    let made = user(rules);
    let text = String::from_utf8(made.rules()).unwrap();
    assert!(
        text.contains(" ~a* ~b %R~c resetchannels &n* db=1,3 +@all -@admin (~x resetchannels -@all +get) "),
        "{text}"
    );
    assert!(made.accepts(b"pw") && !made.accepts(b"wp") && !made.accepts(b""));
    assert_eq!(user(&text), made);
}

#[test]
fn each_selector_allows_something_by_itself() {
    let user = user("~a +get +set (%R~b +get +mget) (+sort ~*)");
    for (line, expected) in [
        ("get a", Ok(())),
        ("get b", Ok(())),
        ("mget b", Ok(())),
        ("mget b a", Err(Refused::Key(2))),
        ("set b 1", Err(Refused::Key(1))),
        ("del a", Err(Refused::Command)),
        ("sort x by w_*", Ok(())),
    ] {
        assert_eq!(check(&user, line), expected, "{line}");
    }
    assert_eq!(check(&self::user("+sort ~x"), "sort x by w_*"), Err(Refused::AnyKey));
    assert_eq!(check(&self::user("+sort ~x"), "sort x get #"), Ok(()));
}

#[test]
fn prefixes_are_readable_where_all_their_keys_are() {
    let user = user("~app:* %W~log:* ~[x]*");
    for (prefix, is_readable) in
        [("app:", true), ("app:a", true), ("app", false), ("log:", false), ("x", false), ("", false)]
    {
        assert_eq!(user.reads_prefix(prefix.as_bytes()), is_readable, "{prefix}");
    }
    assert!(self::user("allkeys").reads_prefix(b""));
    for (database, key, is_readable) in [(0, "app:1", true), (0, "app", false), (0, "log:1", false), (3, "xyz", true)] {
        assert_eq!(user.reads_key(database, key.as_bytes()), is_readable, "{key}");
    }
    assert!(!self::user("~* db=1").reads_key(0, b"k"));
}

/// ACL files of other servers name what does not exist here.
#[test]
fn rules_may_name_what_other_servers_have() {
    let rules = "on ~* +@all -@array -vadd -clusterscan -ts.add -cluster|failover";
    let shown = String::from_utf8(user(rules).rules()).unwrap();
    assert!(shown.ends_with("-@array -vadd -clusterscan -ts.add -cluster|failover"), "{shown}");
}

#[test]
fn wrong_rules_change_nothing() {
    let before = user("on ~a +get");
    for (rule, error) in [
        ("~a b", RuleError::Syntax),
        ("&a\tb", RuleError::Syntax),
        ("db=1,,2", RuleError::Syntax),
        ("db=65536", RuleError::Syntax),
        ("+", RuleError::Unknown),
        ("+get|", RuleError::Syntax),
        ("(+get +nosuch)", RuleError::Unknown),
        ("!aa", RuleError::BadHash),
    ] {
        let mut user = before.clone();
        assert_eq!((user.apply(rule.as_bytes(), false), &user), (Err(error), &before), "{rule}");
    }
    assert_eq!(join_selectors([&b"on"[..], b"(+get", b"~a"].into_iter()), Err(b"(+get ~a".to_vec()));
}

#[test]
fn equal_refusals_share_an_entry_for_a_minute() {
    let denials = Denials::default();
    let denial = |object: &str| Denial {
        reason: Reason::Key,
        origin: Origin::TopLevel,
        object: object.as_bytes().to_vec(),
        user: b"u".to_vec(),
    };
    for (object, at_ms) in [("a", 0), ("b", 1), ("a", 59_999), ("a", 60_000), ("c", 60_001)] {
        denials.add(denial(object), String::new(), at_ms, 3);
    }
    let entries = denials.entries();
    let shown: Vec<_> = entries.iter().map(|entry| (entry.id, entry.count, &entry.denial.object[..])).collect();
    assert_eq!(shown, [(0, 2, &b"a"[..]), (2, 1, b"a"), (3, 1, b"c")]);
    assert_eq!((denials.count(Reason::Key), denials.count(Reason::Auth)), (5, 0));
}

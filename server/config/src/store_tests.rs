//! Tests of the settings store.

use super::*;

fn pairs(list: &[(&str, &str)]) -> Vec<(String, String)> {
    list.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect()
}

#[test]
fn the_policy_follows_from_the_limit_until_it_is_set() {
    let settings = Settings::default();
    assert_eq!(settings.live().policy(), "noeviction");
    settings.set(&pairs(&[("maxmemory", "1mb")])).unwrap();
    assert_eq!(settings.live().policy(), "allkeys-lru");
    assert_eq!(settings.live().maxmemory(), 1 << 20);
    settings.set(&pairs(&[("maxmemory-policy", "volatile-ttl")])).unwrap();
    assert_eq!(settings.live().policy(), "volatile-ttl");
    assert_eq!(settings.get(setting!("maxmemory-policy")), "volatile-ttl");
}

#[test]
fn clients_have_a_part_of_the_limit_or_of_the_machine() {
    const MACHINE: u64 = 8 << 30;
    let settings = Settings::default();
    let most = |value: &str, limit: &str| {
        settings.set(&pairs(&[("maxmemory-clients", value), ("maxmemory", limit)])).unwrap();
        settings.live().clients_bytes_max(MACHINE)
    };
    assert_eq!(settings.live().clients_bytes_max(MACHINE), MACHINE / 2);
    assert_eq!(most("5%", "1000"), 50);
    assert_eq!(most("100%", "1"), 1);
    assert_eq!((most("2mb", "0"), most("2mb", "1000")), (2 << 20, 2 << 20));
    assert_eq!((most("0", "0"), most("0%", "1000")), (0, 0));
    for wrong in ["", "%", "101%", "5.5%", "-5%", "-1", "x"] {
        assert!(settings.set(&pairs(&[("maxmemory-clients", wrong)])).is_err(), "{wrong}");
    }
    let file = Settings::from_text("maxmemory-clients = \"7%\"\n").unwrap();
    assert_eq!(file.get(setting!("maxmemory-clients")), "7%");
    assert_eq!(settings.to_text("").unwrap().matches("maxmemory-clients = 0").count(), 1);
}

#[test]
fn several_are_set_all_or_none() {
    let settings = Settings::default();
    settings.set(&pairs(&[("save", ""), ("appendonly", "no")])).unwrap();
    let error = settings.set(&pairs(&[("appendonly", "yes")])).unwrap_err();
    assert!(error.to_string().starts_with("appendonly: takes effect at a start of the node"), "{error}");
    assert!(Settings::from_text("appendonly = true\n").is_ok());
    let error = settings.set(&pairs(&[("maxmemory", "5"), ("port", "1")])).unwrap_err();
    assert_eq!(error.to_string(), "port: can't set immutable config");
    assert_eq!(settings.live().maxmemory(), 0);
    let error = settings.set(&pairs(&[("timeout", "5"), ("TIMEOUT", "6")])).unwrap_err();
    assert_eq!(error.to_string(), "TIMEOUT: duplicate parameter");
    assert_eq!(settings.set(&pairs(&[("what", "5")])), Err(SetError::Unknown("what".into())));
    let error = settings.set(&pairs(&[("maxmemory-policy", "allkeys-fifo")])).unwrap_err();
    assert!(error.to_string().contains("argument(s) must be one of the following"), "{error}");
}

#[test]
fn no_more_clients_are_promised_than_the_machine_allows() {
    let settings = Settings::default();
    settings.set(&pairs(&[("maxclients", "1000000")])).unwrap();
    settings.limit_clients(576);
    let error = settings.set(&pairs(&[("timeout", "5"), ("maxclients", "577")])).unwrap_err().to_string();
    assert!(error.starts_with("maxclients: the limit of open files") && error.ends_with("at most 576"), "{error}");
    assert_eq!((settings.live().maxclients(), settings.live().timeout_seconds()), (1_000_000, 0));
    settings.set(&pairs(&[("maxclients", "576")])).unwrap();
}

/// Settings as a start script written for Redis gives them.
#[test]
fn settings_that_redis_needs_are_kept_and_promises_are_refused() {
    let settings = Settings::default();
    settings.set(&pairs(&[("hz", "100"), ("activedefrag", "YES"), ("maxmemory-samples", "7")])).unwrap();
    settings.set(&pairs(&[("save", ""), ("APPENDONLY", "No"), ("slaveof", "")])).unwrap();
    assert_eq!(
        (settings.get(setting!("hz")).as_str(), settings.get(setting!("activedefrag")).as_str()),
        ("100", "yes")
    );
    settings.set(&pairs(&[("hz", "1000")])).unwrap();
    assert_eq!(settings.get(setting!("hz")), "500", "as in Redis");
    for (name, value, reason) in [
        ("save", "60", "Invalid save parameters"),
        ("replicaof", "10.0.0.1 6379", "send the command REPLICAOF"),
        ("cluster-announce-ip", "10.0.0.1", "advertise-client"),
    ] {
        let error = settings.set(&pairs(&[("hz", "10"), (name, value)])).unwrap_err().to_string();
        assert!(error.starts_with(name) && error.contains(reason), "{error}");
        assert!(Settings::from_text(&format!("{name} = \"{value}\"\n")).is_err(), "{name} in a file");
    }
    assert_eq!(settings.get(setting!("hz")), "500", "all or none");
    assert!(settings.set(&pairs(&[("io-threads", "4")])).unwrap_err().to_string().contains("immutable"));
    let text = "io-threads = 4\nhz = 20\nappendonly = false\nsave = \"\"\n";
    let file = Settings::from_text(text).unwrap();
    assert_eq!((file.get(setting!("io-threads")).as_str(), file.get(setting!("save")).as_str()), ("4", ""));
    let rewritten = settings.to_text(text).unwrap();
    assert!(rewritten.starts_with("io-threads = 4\nhz = 500\nappendonly = false\nsave = \"\"\n"), "{rewritten}");
    assert!(rewritten.contains("activedefrag = \"yes\"") && rewritten.contains("maxmemory-samples = 7"), "{rewritten}");
}

#[test]
fn a_setting_has_its_earlier_name_too() {
    let settings = Settings::default();
    settings.set(&pairs(&[("hash-max-ziplist-entries", "5"), ("hash-max-listpack-entries", "6")])).unwrap();
    assert_eq!(settings.find("hash-max-ziplist-entries").unwrap(), "6");
    let twice = pairs(&[("hash-max-ziplist-entries", "5"), ("HASH-max-ziplist-entries", "6")]);
    assert_eq!(settings.set(&twice).unwrap_err().to_string(), "HASH-max-ziplist-entries: duplicate parameter");
    settings.set(&pairs(&[("list-max-ziplist-size", "-1")])).unwrap();
    let text = "hash-max-ziplist-entries = 7 # theirs\n";
    let file = Settings::from_text(text).unwrap();
    assert_eq!(file.get(setting!("hash-max-listpack-entries")), "7");
    let rewritten = settings.to_text(text).unwrap();
    assert_eq!(rewritten, "hash-max-ziplist-entries = 6 # theirs\nlist-max-listpack-size = -1\n");
}

#[test]
fn port_0_leaves_clients_the_port_for_tls() {
    let load = |flags: &[(&str, &str)]| {
        let settings = Settings::load(None, &pairs(flags)).unwrap();
        ["port", "tls-port", "tls-required"].map(|name| settings.find(name).unwrap())
    };
    assert_eq!(load(&[("port", "0"), ("tls-port", "7001")]), ["7001", "0", "yes"]);
    assert_eq!(load(&[("port", "0"), ("tls-port", "7001"), ("tls-required", "no")]), ["7001", "0", "no"]);
    assert_eq!(load(&[("port", "0")]), ["0", "0", "no"]);
}

#[test]
fn a_rewritten_file_still_asks_for_tls_only() {
    let directory = tempfile::tempdir().unwrap();
    for (name, text) in [("larder.toml", "port = 0\ntls-port = 7001\n"), ("redis.conf", "port 0\ntls-port 7001\n")] {
        let path = directory.path().join(name);
        std::fs::write(&path, text).unwrap();
        let settings = Settings::load(Some(&path), &[]).unwrap();
        settings.rewrite().unwrap();
        assert!(settings.load_again().unwrap().is_tls_only() && !settings.was_picked(setting!("port")), "{name}");
        assert!(!Settings::load(Some(&path), &pairs(&[("port", "7000")])).unwrap().is_tls_only(), "{name}");
    }
}

#[test]
fn flags_win_over_the_file_and_rewrite_keeps_comments() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("larder.toml");
    std::fs::write(
        &path,
        "# ours\nport = 7000\nmaxmemory = \"10mb\"\nbind = [\"127.0.0.1\", \"::1\"]\nprotected-mode = false\n",
    )
    .unwrap();
    let settings = Settings::load(Some(&path), &pairs(&[("port", "7001")])).unwrap();
    assert_eq!(
        (settings.get(setting!("port")).as_str(), settings.get(setting!("maxmemory")).as_str()),
        ("7001", "10485760")
    );
    assert_eq!(settings.words(setting!("bind")), ["127.0.0.1", "::1"]);
    assert!(!settings.live().protected_mode());
    settings.set(&pairs(&[("timeout", "9")])).unwrap();
    settings.record_actual(setting!("cluster-port"), "8001");
    assert_eq!(settings.get(setting!("cluster-port")), "8001");
    settings.rewrite().unwrap();
    let text = std::fs::read_to_string(&path).unwrap();
    assert!(text.contains("# ours") && text.contains("port = 7001") && text.contains("timeout = 9"), "{text}");
    assert!(!text.contains("maxclients") && !text.contains("cluster-port"), "{text}");
    assert_eq!(Settings::load(Some(&path), &[]).unwrap().words(setting!("bind")), ["127.0.0.1", "::1"]);
}

#[test]
fn a_wrong_file_says_what_is_wrong() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("larder.toml");
    for (text, part) in [
        ("port = ", "larder.toml"),
        ("prot = 1", "unknown setting 'prot'"),
        ("maxmemory = \"x\"", "argument must be a memory value"),
        ("port = 1.5", "port"),
    ] {
        std::fs::write(&path, text).unwrap();
        let error = Settings::load(Some(&path), &[]).unwrap_err().to_string();
        assert!(error.contains(part), "{error}");
    }
    assert!(matches!(Settings::default().rewrite(), Err(ConfigFileError::None)));
}

//! Passwords, users and settings in files: outdated files, rotation by one rollout, and restores.

use super::LIMIT;
use super::passwords::{connect, log_in, restart};
use cluster_tests::process::{Cluster, Node, NodeSite, run_larder, wait_until};
use std::fs;
use tempfile::TempDir;

/// Replaces a file in one step, and returns its path.
fn write(directory: &TempDir, name: &str, text: &str) -> String {
    let (part, path) = (directory.path().join("part"), directory.path().join(name));
    fs::write(&part, text).unwrap();
    fs::rename(part, &path).unwrap();
    path.to_str().unwrap().to_owned()
}

/// Whether all running nodes accept the logins of `valid`, and refuse those of `wrong`.
fn logins(cluster: &Cluster, valid: &[&str], wrong: &[&str]) -> Result<(), String> {
    for node in (0..cluster.len()).map(|at| &cluster[at]).filter(|node| node.pid().is_some()) {
        for login in valid.iter().chain(wrong) {
            let reply = connect(node).say(&format!("AUTH {login}"));
            if !reply.starts_with(if valid.contains(login) { "OK" } else { "WRONGPASS" }) {
                return Err(format!("{login} at {}: {reply}", node.name()));
            }
        }
    }
    Ok(())
}

fn wait_logins(cluster: &Cluster, valid: &[&str], wrong: &[&str]) {
    wait_until("the logins have changed", LIMIT, || logins(cluster, valid, wrong));
}

fn wait_status(node: &Node, password: &str, is_expected: impl Fn(&str) -> bool) {
    let mut client = log_in(node, password);
    wait_until("status has changed", LIMIT, || match client.say("LARDER STATUS") {
        status if is_expected(&status) => Ok(()),
        status => Err(status),
    });
}

#[test]
fn an_outdated_file_changes_nothing_until_its_revision_is_raised() {
    let directory = tempfile::tempdir().unwrap();
    let file = write(&directory, "redis.conf", "requirepass first\nslowlog-max-len 1\n");
    let flags = ["--config", &file];
    let mut cluster = Cluster::start_with_password(vec![NodeSite::default(); 3], &flags, "first");
    let mut admin = log_in(&cluster[0], "first");
    for command in ["ACL SETUSER default >leaked <first", "ACL SETUSER app on >a"] {
        assert_eq!(admin.say(command), "OK");
    }
    // The cluster never has this value of the setting, but the nodes see the edit before the command.
    let edited = "requirepass leaked\nslowlog-max-len 200\nuser app on >a +get\n";
    write(&directory, "redis.conf", edited);
    wait_status(&cluster[0], "leaked", |status| status.contains(&format!("users in {file} differs")));
    assert_eq!(admin.say("CONFIG SET requirepass current slowlog-max-len 300"), "OK");
    admin.words("ACL DELUSER app").unwrap();

    restart(&mut cluster[2], &flags);
    logins(&cluster, &["current"], &["first", "leaked", "app a"]).unwrap();
    (0..3).for_each(|at| cluster[at].kill());
    (0..3).for_each(|at| cluster[at].start_again());
    cluster.wait_ready();
    logins(&cluster, &["current"], &["first", "leaked", "app a"]).unwrap();
    wait_status(&cluster[0], "current", |status| {
        status.contains(&format!("requirepass in {file} is out of date"))
            && status.contains("slowlog-max-len is \"300\"")
    });

    write(&directory, "redis.conf", &format!("{edited}config-revision 1\n"));
    restart(&mut cluster[1], &flags);
    wait_logins(&cluster, &["leaked", "app a"], &["current"]);
    wait_status(&cluster[0], "leaked", |status| !status.contains(&file) && !status.contains("slowlog-max-len"));
}

#[test]
fn status_shows_an_acl_file_that_differs_until_it_is_loaded() {
    let directory = tempfile::tempdir().unwrap();
    let file = write(&directory, "users.acl", "user app on >a\nuser removed on >r\n");
    let cluster = Cluster::start(1, &["--aclfile", &file, "--requirepass", "admin"]);
    write(&directory, "users.acl", "user app on >a\n");
    wait_status(&cluster[0], "admin", |status| status.contains(&format!("aclfile {file} differs")));
    logins(&cluster, &["removed r"], &[]).unwrap();
    assert_eq!(log_in(&cluster[0], "admin").say("ACL LOAD"), "OK");
    logins(&cluster, &["app a"], &["removed r"]).unwrap();
    wait_status(&cluster[0], "admin", |status| !status.contains("aclfile"));
}

#[test]
fn one_rollout_of_five_nodes_rotates_the_password_and_the_users() {
    let directory = tempfile::tempdir().unwrap();
    let password = write(&directory, "password", "old\n");
    let users = write(&directory, "users.acl", "user app on >old\nuser removed on >r\n");
    let flags = ["--credentials-owner", "files", "--requirepass-file", &password, "--aclfile", &users];
    let mut cluster = Cluster::start_with_password(vec![NodeSite::default(); 5], &flags, "old");
    let (old, new) = (["old", "app old", "removed r"], ["new", "app new", "added a"]);
    let both = [old, new].concat();
    write(&directory, "password", "new\n");
    write(&directory, "users.acl", "user app on >new\nuser added on >a\n");
    wait_logins(&cluster, &both, &[]);
    for at in 0..4 {
        restart(&mut cluster[at], &flags);
        logins(&cluster, &both, &[]).unwrap();
    }
    let mut open = log_in(&cluster[0], "old");
    cluster[4].kill();
    wait_status(&cluster[0], "new", |status| status.contains(&format!("new files: {}\n", cluster[4].address())));
    logins(&cluster, &both, &[]).unwrap();
    cluster[4].lose_data();
    cluster[4].start_again();
    cluster.wait_ready();
    wait_logins(&cluster, &new, &old);
    assert_eq!(open.say("PING"), "PONG");
    wait_status(&cluster[0], "new", |status| !status.contains("both valid") && !status.contains("aclfile"));
}

#[test]
fn the_grace_period_delays_no_command_and_a_wrong_file_changes_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let users = write(&directory, "users.acl", "user app on >a\n");
    let flags = |password, grace| {
        ["--credentials-owner", "files", "--aclfile", &users, "--requirepass", password, "--credentials-grace", grace]
    };
    let mut cluster = Cluster::start(1, &flags("old", "3600"));
    restart(&mut cluster[0], &flags("new", "3600"));
    wait_status(&cluster[0], "old", |status| status.contains("until credentials-grace has passed"));
    assert_eq!(log_in(&cluster[0], "new").say("CONFIG SET requirepass urgent"), "OK");
    logins(&cluster, &["urgent"], &["old", "new"]).unwrap();
    restart(&mut cluster[0], &flags("fresh", "1"));
    wait_logins(&cluster, &["fresh"], &["urgent", "old", "new"]);

    write(&directory, "users.acl", "user other on >o\nuser app on sesame\n");
    wait_status(&cluster[0], "fresh", |status| status.contains("unreadable or invalid") && !status.contains("sesame"));
    logins(&cluster, &["app a"], &["other o"]).unwrap();
    assert!(!cluster[0].log().contains("sesame"));
    cluster[0].stop(LIMIT);
    cluster[0].start_again();
    let (status, _) = wait_until("the node ends", LIMIT, || cluster[0].try_wait().ok_or("it runs"));
    assert_eq!(status.code(), Some(2));
}

#[test]
fn a_restore_can_keep_the_access_of_its_target() {
    let directory = tempfile::tempdir().unwrap();
    let backup = directory.path().join("backup");
    let cluster = Cluster::start(1, &["--requirepass", "source"]);
    let run = |password: &str, command: &[&str]| {
        let node = format!("redis://:{password}@{}", cluster[0].address());
        let output = run_larder(&[command, &[backup.to_str().unwrap(), "--node", &node]].concat()).unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    };
    let mut admin = log_in(&cluster[0], "source");
    for command in ["ACL SETUSER hook on >source", "ACL SETUSER app on >a"] {
        assert_eq!(admin.say(command), "OK");
    }
    run("source", &["backup"]);
    for command in ["ACL SETUSER hook resetpass >target", "ACL DELUSER app", "CONFIG SET requirepass target"] {
        admin.words(command).unwrap();
    }
    assert!(run("target", &["restore", "--keep-access"]).contains("stay as they are: default, hook"));
    logins(&cluster, &["target", "hook target", "app a"], &["source", "hook source"]).unwrap();
    run("target", &["restore"]);
    logins(&cluster, &["source", "hook source"], &["target"]).unwrap();
}

#[test]
fn commands_that_read_and_write_the_files_do_not_disturb_a_rotation() {
    let directory = tempfile::tempdir().unwrap();
    let file = write(&directory, "redis.conf", "requirepass old\n");
    let users = write(&directory, "users.acl", "user default on nopass ~* &* +@all -flushall\n");
    let flags = ["--config", &file, "--credentials-owner", "files", "--aclfile", &users];
    let mut cluster = Cluster::start(1, &flags);
    let mut admin = log_in(&cluster[0], "old");
    for command in ["ACL LOAD", "ACL SAVE", "ACL LOAD"] {
        assert_eq!(admin.say(command), "OK");
        logins(&cluster, &["old"], &["anything"]).unwrap();
    }
    write(&directory, "redis.conf", "requirepass new\n");
    assert_eq!(admin.say("CONFIG REWRITE"), "OK");
    restart(&mut cluster[0], &flags);
    wait_logins(&cluster, &["new"], &["old"]);
}

#[test]
fn a_user_whose_line_has_left_the_acl_file_ends_with_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let list = |names: &[&str]| {
        write(&directory, "users.acl", &String::from_iter(names.iter().map(|name| format!("user {name} on >p\n"))))
    };
    let flags = ["--aclfile", &list(&["stays", "first", "early"])];
    let mut cluster = Cluster::start(3, &flags);
    let record = cluster[1].data_dir().join("acl-file-users");
    // As after an upgrade.
    fs::remove_file(&record).unwrap();
    list(&["stays", "first"]);
    restart(&mut cluster[1], &flags);
    logins(&cluster, &["early p"], &[]).unwrap();

    list(&["stays", "first", "loaded"]);
    assert_eq!([cluster[1].say("ACL LOAD"), cluster[1].say("ACL SETUSER made on >p")], ["OK"; 2]);
    wait_until("the node has seen the line", LIMIT, || {
        fs::read_to_string(&record).unwrap().contains("loaded").then_some(()).ok_or("it has not")
    });
    fs::remove_file(flags[1]).unwrap();
    restart(&mut cluster[1], &flags);
    logins(&cluster, &["stays p", "first p", "loaded p"], &[]).unwrap();
    list(&["stays"]);
    restart(&mut cluster[1], &flags);
    wait_logins(&cluster, &["stays p", "made p"], &["first p", "loaded p"]);
    cluster[1].wait_for(cluster_tests::process::View::Log, "a user was deleted at this start");
}

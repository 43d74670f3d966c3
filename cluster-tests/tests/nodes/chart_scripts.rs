//! The decisions of the Helm chart's scripts, with stand-ins for Kubernetes and for the node.

use std::fs;
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

/// `curl` runs the file `http` with the URL.
const STAND_INS: &str = r#"
curl() { for url; do :; done; sh http "$url"; }
sleep() { echo pause | tee -a pauses; }
"#;

/// A pod's files, all in one directory. `larder` is a shell, so `larder drain` runs the file `drain`.
struct Pod(TempDir);

impl Pod {
    /// `scale` is that of the StatefulSet; `None` if the API server is down.
    fn new(scale: Option<u32>) -> Self {
        let pod = Self(tempfile::tempdir().unwrap());
        let root = pod.0.path().to_str().unwrap();
        for directory in ["chart", "data", "secrets"] {
            fs::create_dir(pod.0.path().join(directory)).unwrap();
        }
        for name in ["start", "pre-stop", "scale", "backup", "restore", "mirror"] {
            let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docker/chart/scripts").join(name);
            let script = fs::read_to_string(path).unwrap();
            let script = script.replace("/data", &format!("{root}/data")).replace("/run/larder", root);
            let script = script.replace("/backups", root).replace("/etc/larder-", "");
            pod.write(&format!("chart/{name}"), &format!("{STAND_INS}{script}"));
        }
        pod.write("chart/api", &scale.map_or("exit 7".into(), |n| format!(r#"echo '{{"spec":{{"replicas":{n}}}}}'"#)));
        pod.write("chart/replicas", "3");
        pod.write("chart/larder.toml", "");
        pod.write("http", "if [ -e left ]; then echo this node was drained; exit 22; fi");
        pod.write("serve", "cat $1; chmod u+w config");
        std::os::unix::fs::symlink("/bin/sh", pod.0.path().join("larder")).unwrap();
        // The scripts may use only the programs of the smaller image.
        let image = include_str!("../../../server/package/image");
        for name in image.split_once("applets=(").unwrap().1.split_once(')').unwrap().0.split_whitespace() {
            if let Some(path) = ["/usr/bin", "/bin"].iter().map(|at| Path::new(at).join(name)).find(|at| at.exists()) {
                std::os::unix::fs::symlink(path, pod.0.path().join(name)).unwrap();
            }
        }
        pod
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.0.path().join(name), text).unwrap();
    }

    /// Whether the script succeeds in the pod `name`, and its output.
    fn run(&self, script: &str, name: &str) -> (bool, String) {
        self.run_with(script, &[("POD", name)])
    }

    fn run_with(&self, script: &str, own: &[(&str, &str)]) -> (bool, String) {
        let root = self.0.path();
        let mut command = Command::new("/bin/sh");
        command.arg(root.join("chart").join(script)).current_dir(root).env_clear();
        command.env("PATH", root);
        let variables = [("NAME", "a"), ("NAMESPACE", "n"), ("DOMAIN", "nodes"), ("DRAIN_SECONDS", "3500")];
        let output = command.envs(variables).envs(own.iter().copied()).output().unwrap();
        (output.status.success(), String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

#[test]
fn only_a_surplus_pod_drains_and_it_repeats_a_refused_drain() {
    for (scale, refusals, expected) in [
        (Some(2), 2, (true, 3, true)),
        (Some(2), 100, (false, 60, false)),
        (Some(3), 0, (true, 0, false)),
        (Some(0), 0, (true, 0, false)),
        (None, 0, (false, 0, false)),
    ] {
        let pod = Pod::new(scale);
        pod.write("drain", &format!("echo drain | tee -a tries; [ $(wc -l <tries) -gt {refusals} ] && touch left"));
        let (is_success, output) = pod.run("pre-stop", "a-b-2");
        let is_marked = pod.0.path().join("data/drained").exists();
        assert_eq!((is_success, output.matches("drain").count(), is_marked), expected, "{scale:?}");
    }
}

#[test]
fn a_ready_pod_stops_only_when_the_others_are_ready() {
    for (scale, unready, reason, pauses) in [
        (Some(3), "a-b-0", "", 4),
        (None, "a-b-1", "", 4),
        (Some(3), "a-b-3", "", 0),
        (Some(0), "a-b-0", "", 0),
        (Some(3), "8379", "", 2),
        (Some(3), "a-b-0", "it waits for the secret and CA as a-b-2.nodes (no)", 0),
        (Some(3), "a-b-0", "no place: it waits for the secret and CA as a-b-2.nodes (no)", 4),
        (Some(3), "a-b-0", "it waits for the secret and CA as a-b-2.nodes (no); a-b-1.nodes (no)", 4),
    ] {
        let pod = Pod::new(scale);
        pod.write("http", &format!("case $1 in *{unready}*) echo '{reason}'; [ $(cat pauses | wc -l) -ge 4 ]; esac"));
        assert_eq!(pod.run("pre-stop", "a-b-2"), (scale.is_some(), "pause\n".repeat(pauses)), "{unready} {reason}");
    }
    let uninstalled = Pod::new(None);
    uninstalled.write("chart/api", "exit 22");
    uninstalled.write("http", "echo $1 | grep 127.0.0.1");
    assert!(!uninstalled.run("pre-stop", "a-b-2").0);
}

#[test]
fn no_pod_waits_or_drains_in_a_namespace_that_is_being_deleted() {
    for (scale, is_deleted) in [(3, "true"), (2, "[ -e begun ]")] {
        let pod = Pod::new(None);
        let answers =
            format!(r#"echo '{{"spec":{{"replicas":{scale}}}}}'; ! {is_deleted} || echo '"phase":"Terminating"'"#);
        pod.write("chart/api", &answers);
        pod.write("http", "echo $1 | grep 127.0.0.1");
        pod.write("status", "exit 1");
        pod.write("drain", "touch begun; exec sleep 1000");
        assert!(pod.run_with("pre-stop", &[("POD", "a-b-2"), ("DRAIN_SECONDS", "60")]).0, "{scale}");
    }
}

#[test]
fn a_first_pod_without_data_asks_all_pods_or_does_not_start() {
    for (values, scale, file, seeds) in [
        ("1", Some(5), "none", 5),
        ("1", Some(1), "none", 1),
        ("5", None, "none", 5),
        ("1", None, "none", 0),
        ("1", None, "answers", 3),
        ("1", None, "data/directory.redb", 1),
        ("5", Some(5), "data/directory.redb", 3),
    ] {
        let pod = Pod::new(scale);
        pod.write("chart/replicas", values);
        pod.write(file, "");
        pod.write("http", "[ -e answers ]");
        let (is_success, config) = pod.run("start", "a-b-0");
        let list: Vec<String> = (0..seeds).map(|number| format!("  \"a-b-{number}.nodes:16379\",\n")).collect();
        assert_eq!(is_success, seeds > 0, "{scale:?} {file}");
        assert_eq!(config.starts_with(&format!("join = [\n{}]\n", list.concat())), is_success, "{scale:?}: {config}");
    }
}

#[test]
fn a_pod_reads_its_password_from_the_file_if_it_has_one() {
    for (variables, has_password) in [(&[("POD", "a-1"), ("REQUIREPASS", "")][..], true), (&[("POD", "a-1")], false)] {
        let config = Pod::new(Some(3)).run_with("start", variables).1;
        assert!(config.contains("secrets-dir = "), "{config}");
        assert_eq!(config.contains("requirepass-file = "), has_password, "{config}");
    }
}

fn backup_stand_in(verdict: &str, summary: &str) -> String {
    format!("if [ $1 = --verify ]; then {verdict}; else touch $1; echo '{{{summary}}}'; fi")
}

#[test]
fn the_last_backup_from_before_a_loss_is_never_deleted() {
    let pod = Pod::new(None);
    // The stand-in for `date` names each backup after its day.
    fs::remove_file(pod.0.path().join("date")).unwrap();
    let script = fs::read_to_string(pod.0.path().join("chart/backup")).unwrap();
    pod.write("chart/backup", &format!("date() {{ echo 202001${{DAY}}T000000Z; }}\n{script}"));
    let days = [("a-0", 100), ("a-0", 90), ("a-1", 90), ("a-1", 90), ("b-1", 90), ("b-1", 1), ("b-1", 1), ("b-1", 80)];
    let known = days.map(|(history, keys)| format!(r#""history":"{history}","keys":{keys}"#));
    let unknown = r#""history":null,"keys":80"#.to_owned();
    for (summary, day) in known.iter().chain([&unknown, &known[7], &known[7], &known[7]]).zip(10..) {
        pod.write("backup", &backup_stand_in("true", summary));
        let (is_done, output) = pod.run_with("backup", &[("KEEP", "2"), ("DAY", &day.to_string())]);
        assert!(is_done, "{output}");
    }
    let kept = (10..22).filter(|day| pod.0.path().join(format!("a.n-202001{day}T000000Z.backup")).exists());
    assert_eq!(Vec::from_iter(kept), [11, 13, 14, 17, 18, 20, 21]);
}

#[test]
fn only_a_verified_backup_replaces_older_ones_of_its_release() {
    let earlier = ["a.n-20200101T000000Z.backup", "a.n-20200102T000000Z.backup", "a.n-2-20190101T000000Z.backup"];
    for (verdict, restored, is_done) in [("true", "", true), ("false", "", false), ("true", "pending", false)] {
        let pod = Pod::new(None);
        earlier.iter().for_each(|name| pod.write(name, ""));
        pod.write(".a.n.last", &format!("{} 5 c-0\n", earlier[1]));
        pod.write("backup", &backup_stand_in(verdict, r#""history":"c-0","keys":5"#));
        assert_eq!(pod.run_with("backup", &[("KEEP", "2"), ("RESTORED", restored)]).0, is_done);
        assert_eq!(earlier.map(|name| pod.0.path().join(name).exists()), [!is_done, true, true]);
    }
}

#[test]
fn an_attempt_to_restore_runs_only_once() {
    let pod = Pod::new(None);
    pod.write("status", "");
    pod.write("a.backup", "");
    for (attempt, code, expected) in
        [("1", 1, (false, true)), ("1", 0, (false, false)), ("2", 0, (true, true)), ("2", 0, (true, false))]
    {
        pod.write("restore", &format!("echo $@; exit {code}"));
        let (is_success, output) =
            pod.run_with("restore", &[("FILE", "a.backup"), ("MODE", "flush"), ("RESTORED", attempt)]);
        assert_eq!((is_success, output.contains("--keep-access") && output.contains("--flush")), expected, "{output}");
    }
}

#[test]
fn a_mirror_overrides_its_guards_only_at_the_first_start_before_the_deadline() {
    for (variable, flag) in [("REPLACE_UNTIL", " --replace"), ("ACCEPT_LOSS_UNTIL", " --accept-loss")] {
        for (deadline, first) in [("99999999999", flag), ("1", ""), ("", "")] {
            let pod = Pod::new(None);
            pod.write("health", "[ -e pauses ]");
            pod.write("export", "[ -e pauses ] && echo $@");
            for flags in [first, ""] {
                let output = pod.run_with("mirror", &[("URL", "redis://b"), (variable, deadline)]).1;
                assert!(output.ends_with(&format!("redis://b --follow --node a.n.svc:6379{flags}\n")), "{output}");
            }
        }
    }
}

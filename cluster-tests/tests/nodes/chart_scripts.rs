//! The decisions of the Helm chart's scripts, with stand-ins for Kubernetes and for the node.

use std::fs;
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

const STAND_INS: &str = "curl() { [ -e left ] && echo this node was drained; }; sleep() { :; }\n";

/// A pod's files, all in one directory. `larder` is a shell, so `larder drain` runs the file `drain`.
struct Pod(TempDir);

impl Pod {
    /// `scale` is that of the StatefulSet; `None` if the API server is down.
    fn new(scale: Option<u32>) -> Self {
        let pod = Self(tempfile::tempdir().unwrap());
        let root = pod.0.path().to_str().unwrap();
        for name in ["start", "pre-stop", "scale"] {
            let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docker/chart/scripts").join(name);
            let script = fs::read_to_string(path).unwrap();
            let script = script.replace("/data", &format!("{root}/data")).replace("/run/larder", root);
            pod.write(name, &format!("{STAND_INS}{script}"));
        }
        fs::create_dir(pod.0.path().join("data")).unwrap();
        pod.write("api", &scale.map_or("exit 22".into(), |n| format!(r#"echo '{{"spec":{{"replicas":{n}}}}}'"#)));
        std::os::unix::fs::symlink("/bin/sh", pod.0.path().join("larder")).unwrap();
        pod
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.0.path().join(name), text).unwrap();
    }

    /// Whether the script succeeds in the pod `name`, and its output.
    fn run(&self, script: &str, name: &str) -> (bool, String) {
        let root = self.0.path();
        let mut command = Command::new("sh");
        command.arg(root.join(script)).current_dir(root).env_clear();
        command.env("PATH", format!("{}:/usr/bin:/bin", root.display()));
        let variables = [("POD", name), ("NAMESPACE", "n"), ("DOMAIN", "nodes"), ("DRAIN_SECONDS", "3500")];
        let output = command.envs(variables).output().unwrap();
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
fn the_first_pod_asks_the_pods_that_were_added_without_helm() {
    for (values, scale, seeds) in [("1", Some(5), 3), ("1", Some(1), 1), ("1", None, 1), ("5", Some(1), 3)] {
        let pod = Pod::new(scale);
        pod.write("replicas", values);
        pod.write("larder.toml", "");
        pod.write("serve", "cat $1; chmod u+w config");
        let (is_success, file) = pod.run("start", "a-b-0");
        let list: Vec<String> = (0..seeds).map(|number| format!("  \"a-b-{number}.nodes:16379\",\n")).collect();
        assert!(is_success && file.starts_with(&format!("join = [\n{}]\n", list.concat())), "{scale:?}: {file}");
    }
}

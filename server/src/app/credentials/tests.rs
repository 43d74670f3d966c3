//! The rules together with the metadata state machine, without processes.

use super::acl_record::AclRecord;
use super::files::Files;
use super::rules::{Comparison, Plan, in_force};
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{Incarnation, NodeName, NodeNo, ReplicaId};
use larder_base::random::SplitMix;
use larder_base::topology::HostPort;
use larder_base::users::Users;
use larder_commands::server::acl::{change, password, user_lines};
use larder_engine::acl::user::digest;
use larder_metadata::{Applied, MetadataCommand as Command, MetadataState, Registration, Settings};
use std::collections::BTreeSet;
use std::sync::Arc;

fn with_lines(password: &str, lines: &str, revision: u64) -> Files {
    let password = (!password.is_empty()).then(|| digest(password.as_bytes()));
    Files { password, users: Arc::new(change::parse_file(lines, false).unwrap()), revision, ..Files::default() }
}

fn with_file(password: &str, text: &str, revision: u64) -> Files {
    Files { acl_text: Some(text.to_owned()), ..with_lines(password, text, revision) }
}

struct Node {
    no: NodeNo,
    started: Files,
    files: Files,
    lines: Option<user_lines::Start>,
    record: AclRecord,
}

struct Cluster {
    state: MetadataState,
    nodes: Vec<Node>,
    claims_users: bool,
}

impl Cluster {
    fn new(count: usize, claims_users: bool, files: &Files) -> Self {
        Self::at_level(FeatureLevel::NEWEST, count, claims_users, files)
    }

    fn at_level(level: FeatureLevel, count: usize, claims_users: bool, files: &Files) -> Self {
        let mut state = MetadataState { level, ..MetadataState::default() };
        let settings = Settings { partitions: 1, replicas: 1, hash_seed: [0; 16] };
        state.apply(Command::CreateCluster { id: [0; 20], settings }).unwrap();
        let mut cluster = Self { state, nodes: Vec::new(), claims_users };
        (0..count).for_each(|at| cluster.join(at, files));
        cluster
    }

    /// Starts a new node. It replaces the one at this position, if there is one.
    fn join(&mut self, at: usize, files: &Files) {
        let name = self.state.last_node.0 as u8;
        let address = HostPort { host: "node".to_owned(), port: name.into() };
        let registered = self.state.apply(Command::RegisterNode(Registration {
            cluster: None,
            name: NodeName([name; 20]),
            incarnation: Incarnation(1),
            token: 1,
            client: address.clone(),
            cluster_address: address.clone(),
            peer: address,
            weight: 1,
            zone: None,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            resumes: Vec::new(),
        }));
        let Ok(Applied::Registered { no }) = registered else { panic!("{registered:?}") };
        if at < self.nodes.len() {
            self.state.nodes.get_mut(&self.nodes.remove(at).no).unwrap().replaced = true;
        }
        self.nodes.insert(
            at,
            Node { no, started: files.clone(), files: files.clone(), lines: None, record: AclRecord::default() },
        );
        self.restart(at, files);
    }

    fn decide(&mut self, at: usize, decide: impl Fn(&Comparison<'_>) -> Option<Plan>) -> bool {
        let Node { no, started, files, .. } = &self.nodes[at];
        let comparison = Comparison { state: &self.state, node: *no, files, started, claims_users: self.claims_users };
        let Some(Plan { update, .. }) = decide(&comparison) else { return false };
        let node = ReplicaId { node: *no, incarnation: Incarnation(1) };
        let command = match self.state.level >= FeatureLevel::FILE_CREDENTIALS {
            true => Command::DeclareFiles { node, update: Box::new(update) },
            false => Command::ChangeUsers(update.change.unwrap()),
        };
        self.state.apply(Command::decode(&command.encode()).unwrap()).unwrap();
        true
    }

    /// Lets the nodes act until none has anything to propose.
    fn settle(&mut self) {
        for _ in 0..5 {
            let all = 0..self.nodes.len();
            let acts = |at: &usize| self.decide(*at, |one| one.while_running().or_else(|| one.end_of_rollout()));
            if all.filter(acts).count() == 0 {
                return;
            }
        }
        panic!("the nodes keep proposing");
    }

    fn edit(&mut self, at: usize, files: &Files) {
        self.nodes[at].files = files.clone();
        self.settle();
    }

    fn restart(&mut self, at: usize, files: &Files) {
        let node = &mut self.nodes[at];
        (node.started, node.files) = (files.clone(), files.clone());
        let declared = files.users.iter().filter(|_| files.acl_text.is_none()).cloned().collect();
        let lines = user_lines::Start { declared, before: node.lines.as_ref().map(user_lines::Start::fingerprints) };
        let record = std::mem::take(&mut node.record);
        self.decide(at, |one| one.at_start(&lines, &record, lines.before.is_some()));
        self.nodes[at].record.add(files, &self.state.users, true);
        self.nodes[at].lines = Some(lines);
        self.settle();
    }

    fn roll_out(&mut self, files: &Files) {
        (0..self.nodes.len()).for_each(|at| self.restart(at, files));
    }

    fn command(&mut self, edit: impl FnOnce(&mut Users)) {
        let mut users = Users { version: self.state.users.version + 1, ..self.state.users.clone() };
        edit(&mut users);
        self.state.apply(Command::ChangeUsers(users.change_from(&self.state.users))).unwrap();
        self.settle();
    }

    fn set_password(&mut self, text: &str) {
        self.command(|users| password::set(users, Some(&digest(text.as_bytes()))));
    }

    fn set_user(&mut self, line: &str) {
        self.command(|users| change::put(users, &change::parse_file(line, false).unwrap()[0]));
    }

    fn admits(&self, name: &str, password: &str) -> bool {
        in_force(&self.state.users, name.as_bytes()).is_some_and(|user| user.accepts(password.as_bytes()))
    }

    fn rules(&self, name: &str) -> String {
        String::from_utf8(in_force(&self.state.users, name.as_bytes()).unwrap().rules()).unwrap()
    }

    fn warnings(&self, at: usize) -> String {
        self.state.credentials.files_of(self.nodes[at].no).warnings.concat()
    }
}

const PASSWORDS: usize = 12;

/// The files of a node in the model. One password, named by its number, is that of both `default` and `app`.
#[derive(Clone, Copy, Default, PartialEq)]
struct Secret {
    password: usize,
    revision: u64,
}

/// The rules of the manual, for one password.
#[derive(Default)]
struct Model {
    valid: BTreeSet<usize>,
    /// Those that were ever valid, or were superseded before that.
    used: BTreeSet<usize>,
    revision: u64,
    started: Vec<Secret>,
    files: Vec<Secret>,
    applied: Option<Secret>,
    is_owned: bool,
}

impl Model {
    fn counts(&self, secret: Secret) -> bool {
        secret.revision == 0 || secret.revision >= self.revision
    }

    fn set(&mut self, password: usize) {
        self.valid = [password].into();
        self.used.insert(password);
    }

    fn command(&mut self, password: usize) {
        if !self.is_owned && self.valid != [password].into() {
            let edited = self.files.iter().zip(&self.started).filter(|(now, then)| now.password != then.password);
            self.used.extend(edited.map(|(now, _)| now.password));
        }
        self.set(password);
    }

    fn start(&mut self, at: usize, is_new: bool) {
        let secret = self.files[at];
        let is_edit = std::mem::replace(&mut self.started[at], secret).password != secret.password && !is_new;
        let is_newer = secret.revision > self.revision;
        if is_newer {
            self.revision = secret.revision;
            self.used.remove(&secret.password);
        }
        if !self.is_owned && (is_newer || is_edit && self.counts(secret) && !self.used.contains(&secret.password)) {
            self.set(secret.password);
        }
    }

    fn follow_files(&mut self) {
        for secret in self.files.clone() {
            if self.counts(secret) && self.used.insert(secret.password) && self.valid.insert(secret.password) {
                self.applied = None;
            }
        }
        let secret = self.files[0];
        let is_rolled_out = self.counts(secret) && self.files.iter().chain(&self.started).all(|one| *one == secret);
        if is_rolled_out && self.applied.replace(secret) != Some(secret) && self.valid.contains(&secret.password) {
            self.set(secret.password);
        }
    }
}

fn follow_the_model(seed: u64) {
    let (mut random, count, is_owned) = (SplitMix::new(seed), [1, 3, 5][seed as usize % 3], seed.is_multiple_of(2));
    let files =
        |one: Secret| with_lines(&one.password.to_string(), &format!("user app on >{}", one.password), one.revision);
    let mut secret = Secret::default();
    let mut cluster = Cluster::new(count, is_owned, &files(secret));
    let all = vec![secret; count];
    let mut model = Model { started: all.clone(), files: all, applied: Some(secret), is_owned, ..Model::default() };
    // Until a password is set for all, a new node keeps its own.
    cluster.set_password("0");
    model.set(0);
    for step in 0..60 {
        let (at, password, event) = (random.below(count), random.below(PASSWORDS), random.below(16));
        match event {
            0 | 1 => secret.password = password,
            2 => secret.revision = random.below(4) as u64,
            3 => {
                cluster.set_password(&password.to_string());
                cluster.set_user(&format!("user app on >{password}"));
                model.command(password);
            }
            4..=6 => {
                cluster.edit(at, &files(secret));
                model.files[at] = secret;
            }
            7 => {
                cluster.join(at, &files(model.files[at]));
                model.start(at, true);
            }
            _ => {
                model.files[at] = if event < 10 { model.files[at] } else { secret };
                cluster.restart(at, &files(model.files[at]));
                model.start(at, false);
            }
        }
        if is_owned {
            model.follow_files();
        }
        for name in ["default", "app"] {
            let user = in_force(&cluster.state.users, name.as_bytes()).unwrap();
            let valid: BTreeSet<_> = (0..PASSWORDS).filter(|one| user.accepts(one.to_string().as_bytes())).collect();
            assert_eq!(valid, model.valid, "{name}: seed {seed}, step {step}, event {event}");
        }
    }
    assert_eq!(MetadataState::decode(&cluster.state.encode()).unwrap(), cluster.state);
}

#[test]
fn passwords_follow_the_model_through_edits_commands_restarts_and_lost_disks() {
    (0..60).for_each(follow_the_model);
}

#[test]
fn a_new_node_does_not_bring_back_a_password_from_its_acl_file() {
    let mut cluster = Cluster::new(1, false, &with_lines("leaked", "", 0));
    cluster.set_password("current");
    cluster.join(1, &with_file("", "user default on >leaked ~* &* +@all\nuser app on >a", 0));
    assert!(!cluster.admits("default", "leaked") && cluster.admits("default", "current") && cluster.admits("app", "a"));
    assert!(cluster.warnings(0).contains("out of date") && cluster.warnings(1).contains("out of date"));
}

#[test]
fn an_edit_undoes_no_command_unless_its_revision_is_higher() {
    for is_owned in [false, true] {
        let files = |password, revision| {
            let lines = ["deleted", "disabled", "limited"].map(|name| format!("user {name} on >{password} +@all"));
            with_lines("", &lines.join("\n"), revision)
        };
        let mut cluster = Cluster::new(3, is_owned, &files("a", 0));
        cluster.command(|users| drop(users.all.remove(b"deleted")));
        cluster.set_user("user disabled off >a +@all");
        cluster.set_user("user limited on >a +get");
        cluster.roll_out(&files("b", 0));
        assert_eq!(["deleted", "disabled", "limited"].map(|name| cluster.admits(name, "b")), [false, false, true]);
        assert!(cluster.rules("limited").ends_with("+get") && cluster.warnings(2).contains("out of date"));
        cluster.roll_out(&files("b", 1));
        assert!(cluster.admits("deleted", "b") && cluster.admits("disabled", "b"));
        assert!(cluster.rules("limited").ends_with("+@all") && cluster.warnings(2).is_empty());
    }
}

#[test]
fn files_change_permissions_back_and_forth() {
    for is_owned in [false, true] {
        let mut cluster = Cluster::new(3, is_owned, &with_lines("", "user app on >a +get", 0));
        for (flag, command) in [("off", "+set"), ("on", "+get"), ("on", "+set")] {
            cluster.roll_out(&with_lines("", &format!("user app {flag} >a {command}"), 0));
            assert!(cluster.rules("app").starts_with(flag) && cluster.rules("app").ends_with(command));
        }
    }
}

#[test]
fn a_rollout_waits_for_a_node_until_its_replicas_are_rebuilt() {
    let mut cluster = Cluster::new(5, true, &with_file("", "user old on >a", 0));
    (0..4).for_each(|at| cluster.restart(at, &with_file("", "user new on >a", 0)));
    assert!(cluster.admits("old", "a") && cluster.admits("new", "a") && cluster.warnings(4).is_empty());
    assert_eq!(cluster.state.credentials.rollout(&cluster.state.nodes), Some(vec![NodeNo(5)]));
    for away in [true, false] {
        cluster.state.nodes.get_mut(&NodeNo(5)).unwrap().away = away;
        cluster.settle();
        assert!(
            !cluster.admits("old", "a")
                && cluster.admits("new", "a")
                && cluster.state.credentials.rollout(&cluster.state.nodes).is_none()
        );
    }
    assert!(cluster.warnings(4).contains("out of date"));
}

#[test]
fn files_own_only_what_they_describe() {
    let mut cluster = Cluster::new(3, true, &with_lines("a", "", 0));
    cluster.set_user("user manual on >m");
    cluster.roll_out(&with_lines("b", "", 0));
    assert!(cluster.admits("manual", "m"));
    cluster.roll_out(&with_file("b", "user app on >a", 0));
    assert!(!cluster.admits("manual", "m") && cluster.admits("app", "a"));
    for at in 0..3 {
        assert!(!cluster.admits("default", "anything"));
        cluster.restart(at, &with_lines("", "", 0));
    }
    assert!(cluster.admits("default", "anything") && !cluster.admits("app", "a"));
    cluster.restart(0, &with_lines("a", "", 0));
    assert!(!cluster.admits("default", "anything") && cluster.admits("default", "a"));
}

#[test]
fn the_end_of_an_upgrade_does_not_bring_back_a_configured_password() {
    let files = with_lines("leaked", "", 1);
    let mut cluster = Cluster::at_level(FeatureLevel(3), 3, true, &files);
    cluster.set_password("current");
    assert!(!String::from_utf8_lossy(&cluster.state.encode()).contains("credentials"));
    cluster.state.apply(Command::RaiseLevel { to: FeatureLevel::NEWEST }).unwrap();
    cluster.settle();
    cluster.roll_out(&files);
    assert!(!cluster.admits("default", "leaked") && cluster.admits("default", "current"));
}

#[test]
fn files_do_not_open_a_cluster_by_accident() {
    for is_owned in [false, true] {
        let mut cluster = Cluster::new(1, is_owned, &with_file("a", "user app on >a", 2));
        cluster.restart(0, &with_file("", "user app on >a", 1));
        assert!(!cluster.admits("default", "anything"), "a lower revision");
        cluster.restart(0, &with_file("", "user default on >a ~* &* +@all", 3));
        assert!(!cluster.admits("default", "anything") && cluster.admits("default", "a"), "the password has moved");
    }
    let mut cluster = Cluster::at_level(FeatureLevel(3), 1, true, &with_file("", "user default on nopass +@all", 0));
    cluster.set_password("a");
    cluster.state.apply(Command::RaiseLevel { to: FeatureLevel::NEWEST }).unwrap();
    cluster.settle();
    assert!(!cluster.admits("default", "anything"), "a command of the earlier version");
}

#[test]
fn a_refused_rollback_keeps_the_user_that_works() {
    let mut cluster = Cluster::new(3, true, &with_file("", "user old on >a", 0));
    for (line, revision, valid) in [("new", 0, [false, true]), ("old", 0, [false, true]), ("old", 1, [true, false])] {
        cluster.roll_out(&with_file("", &format!("user {line} on >a"), revision));
        assert_eq!(["old", "new"].map(|name| cluster.admits(name, "a")), valid);
    }
}

#[test]
fn losing_the_only_node_with_new_files_revokes_nothing() {
    let mut cluster = Cluster::new(5, true, &with_lines("old", "", 0));
    cluster.restart(0, &with_lines("new", "", 0));
    cluster.state.nodes.get_mut(&NodeNo(1)).unwrap().away = true;
    cluster.settle();
    assert!(cluster.admits("default", "old") && cluster.admits("default", "new"));
    cluster.restart(1, &with_lines("old", "", 0));
    assert!(cluster.admits("default", "old") && !cluster.admits("default", "new"));
}

#[test]
fn a_command_supersedes_edited_permissions() {
    for is_owned in [false, true] {
        let mut cluster = Cluster::new(3, is_owned, &with_lines("", "user app on >a +get", 0));
        let edited = with_lines("", "user app on >a +set", 0);
        cluster.edit(0, &edited);
        cluster.set_user("user app on >a -@all");
        cluster.roll_out(&edited);
        assert!(cluster.rules("app").ends_with("-@all"));
    }
}

#[test]
fn a_restart_deletes_the_users_that_its_acl_file_has_lost() {
    let all = with_file("", "user default on >d\nuser stays on >s\nuser a on >a\nuser b on >b\nuser c on >c", 0);
    let mut cluster = Cluster::new(2, false, &all);
    cluster.set_user("user made on >m");
    cluster.set_user("user b on >other");
    cluster.command(|users| drop(users.all.remove(b"c")));
    cluster.set_user("user c on >anew");
    let names = |cluster: &Cluster| {
        let mut all =
            Vec::from_iter(cluster.state.users.all.iter().map(|(name, _)| String::from_utf8(name.0).unwrap()));
        all.sort();
        all.join(" ")
    };
    cluster.restart(0, &with_file("", "user stays on >s", 0));
    assert_eq!(names(&cluster), "c default made stays");
    cluster.restart(1, &all);
    cluster.restart(0, &all);
    assert_eq!(names(&cluster), "c default made stays", "an outdated file brings nobody back");
    cluster.restart(0, &with_lines("", "", 0));
    assert_eq!(names(&cluster), "c default made stays", "nor does a node without the file delete anybody");
}

//! Puts the password and the users in a node's files into force, and keeps comparing them with the cluster's (decision
//! 0056).

mod acl_record;
mod files;
mod findings;
mod rules;
#[cfg(test)]
mod tests;

use super::node::Node;
use acl_record::AclRecord;
use files::Files;
use findings::Finding;
use futures::FutureExt;
use larder_commands::server::acl::{self, change, user_lines};
use larder_config::{Settings, setting};
use larder_engine::node::metadata_update::agree;
use larder_engine::node::{Metadata, UpdateError};
use larder_engine::services::access;
use larder_metadata::MetadataState;
use larder_tools::{Outcome, failed, misconfigured};
use rules::{Comparison, Plan};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

/// The time between two readings of the files.
const PERIOD: Duration = Duration::from_millis(500);
/// A changed file counts if it is the same after this time. Otherwise it may be half written.
const SETTLE_TIME: Duration = Duration::from_millis(200);
/// The most users that one line of the log names.
const NAMES_MAX: usize = 20;

/// Checks files that own the users, before the node founds or joins a cluster.
pub(super) fn check(settings: &Settings) -> Result<(), String> {
    if !settings.files_own_users() {
        return Ok(());
    }
    // A pipe would be empty at the next reading, which would delete all users.
    match settings.text(setting!("aclfile")).filter(|path| std::fs::metadata(path).is_ok_and(|file| !file.is_file())) {
        Some(path) => Err(format!("aclfile {path}: with credentials-owner files, it must be a regular file")),
        None => Files::read(settings, false, &Files::default()).check(),
    }
}

/// Installs the users before the node serves clients, and starts to watch its files. `is_restart`: the node was a
/// member before.
pub(super) async fn start(node: &Arc<Node>, is_restart: bool) -> Outcome {
    access::install(&**node, &node.users());
    let channels = change::may_use_channels(&**node);
    let files = Files::read(&node.settings, channels, &Files::default());
    let data_dir = PathBuf::from(node.settings.get(setting!("data-dir")));
    let mut watcher = Watcher {
        record: AclRecord::load(&data_dir).map_err(failed)?,
        data_dir,
        node: Arc::clone(node),
        channels,
        started: files.clone(),
        files,
        rolled_out: None,
        logged: Vec::new(),
    };
    let state = node.cluster.state();
    let comparison = watcher.compare(&state);
    if state.users.is_pristine() || comparison.claims_users || comparison.is_newer() {
        watcher.files.check().map_err(misconfigured)?;
    }
    let has_older_files = node.cluster.has_older_files();
    let lines = user_lines::Start::load(&**node, is_restart, has_older_files).map_err(failed)?;
    // User numbers from before the node has joined are those of another cluster.
    let earlier = if is_restart { watcher.record.clone() } else { AclRecord::default() };
    // A start with an invalid or outdated file deletes nobody, and leaves that to a later one.
    let is_undecided = watcher.files.error.is_some() || comparison.is_older();
    // Below feature level 3 no start has recorded a password, so this one cannot have changed it.
    let decide = |comparison: &Comparison<'_>| comparison.at_start(&lines, &earlier, is_restart && !has_older_files);
    // A declaration that changes nothing can follow later.
    if let Err(why) = watcher.propose(decide).await
        && (comparison.is_newer() || decide(&comparison).is_some_and(|plan| plan.update.change.is_some()))
    {
        return Err(failed(format!("the configured password and users cannot be put into force: {why}")));
    }
    let users = node.users();
    for (name, _) in state.users.all.iter().filter(|(name, _)| users.all.get(&name.0).is_none()) {
        tracing::info!(user = %name.0.escape_ascii(), "a user was deleted at this start");
    }
    lines.save(&**node).map_err(failed)?;
    watcher.record_acl_file(if is_undecided { earlier } else { AclRecord::default() }, true).map_err(failed)?;
    // The watcher tries again after a failure.
    let _ = watcher.reconcile().await;
    acl::password::started(&**node);
    acl::administrators::warn_if_none(&**node);
    node.cores[0].spawn(watcher.run().boxed());
    Ok(())
}

struct Watcher {
    node: Arc<Node>,
    /// Whether users begin with access to all channels, as of the node's start.
    channels: bool,
    started: Files,
    files: Files,
    data_dir: PathBuf,
    /// As it is on disk.
    record: AclRecord,
    /// Since when a rollout waits only for `credentials-grace`.
    rolled_out: Option<Instant>,
    logged: Vec<Finding>,
}

impl Watcher {
    fn compare<'a>(&'a self, state: &'a MetadataState) -> Comparison<'a> {
        let (node, claims_users) = (self.node.cluster.no(), self.node.settings.files_own_users());
        Comparison { state, node, files: &self.files, started: &self.started, claims_users }
    }

    async fn run(mut self) {
        let (has_files, mut reconciled) = (files::can_be_read_again(&self.node.settings), None);
        let mut has_failed = false;
        loop {
            larder_base::clock::next_timer_tick(PERIOD).await;
            if has_files && let Some(files) = self.edited_files().await {
                (self.files, reconciled) = (files, None);
            }
            let state = self.node.cluster.state();
            if self.rolled_out.is_some() || reconciled.as_ref().is_none_or(|known| !Arc::ptr_eq(known, &state)) {
                match self.reconcile().await {
                    Ok(()) => (reconciled, has_failed) = (Some(state), false),
                    Err(_) if std::mem::replace(&mut has_failed, true) => {}
                    Err(error) => tracing::warn!(%error, "the cluster has not recorded this node's files yet"),
                }
            }
        }
    }

    async fn edited_files(&self) -> Option<Files> {
        let read = |earlier: Files| {
            let (settings, channels) = (Arc::clone(&self.node.settings), self.channels);
            tokio::task::spawn_blocking(move || earlier.read_again(&settings, channels))
        };
        let edited = read(self.files.clone()).await.ok().filter(|files| *files != self.files)?;
        sleep(SETTLE_TIME).await;
        read(edited.clone()).await.ok().filter(|files| *files == edited)
    }

    async fn reconcile(&mut self) -> Result<(), String> {
        let since = self.rolled_out.take();
        self.propose(|comparison| comparison.while_running()).await?;
        if let Some(plan) = self.compare(&self.node.cluster.state()).end_of_rollout() {
            let since = *self.rolled_out.insert(since.unwrap_or_else(Instant::now));
            let grace = Duration::from_secs(self.node.settings.number(setting!("credentials-grace")));
            if plan.update.change.is_none() || since.elapsed() >= grace {
                self.propose(|comparison| comparison.end_of_rollout()).await?;
                if plan.update.change.is_some() {
                    tracing::info!("all nodes have started with the new credentials, so the old ones have ended");
                    acl::administrators::warn_if_none(&*self.node);
                }
            }
        }
        self.log_findings();
        self.record_acl_file(self.record.clone(), false)
    }

    /// Stores `record`, with the users of the ACL file added.
    fn record_acl_file(&mut self, mut record: AclRecord, is_start: bool) -> Result<(), String> {
        record.add(&self.files, &self.node.users(), is_start);
        if record != self.record {
            record.save(&self.data_dir)?;
            self.record = record;
        }
        Ok(())
    }

    fn log_findings(&mut self) {
        let state = self.node.cluster.state();
        let findings = self.compare(&state).findings(&state.users);
        for Finding { text, users } in findings.iter().filter(|finding| !self.logged.contains(finding)) {
            let names = users[..users.len().min(NAMES_MAX)].join(&b' ');
            let users = (!names.is_empty()).then(|| names.escape_ascii().to_string());
            let line = self.files.error.as_ref().and_then(files::FileError::line);
            tracing::warn!(users, line, "{text}");
        }
        self.logged = findings;
    }

    /// Has the cluster record what `decide` returns for its latest state.
    async fn propose(&self, decide: impl Fn(&Comparison<'_>) -> Option<Plan>) -> Result<(), String> {
        let next = || {
            let plan = decide(&self.compare(&self.node.cluster.state()));
            plan.iter().try_for_each(|plan| change::check_size(&plan.users))?;
            Ok(plan)
        };
        // Without a majority this takes long, so it does not share the lock of the clients' commands.
        let agreed = agree("users", &Mutex::new(()), next, |plan| self.record(plan)).await;
        let plan = agreed.map_err(|error| error.to_string().trim_start_matches("ERR ").to_owned())?;
        access::install(&*self.node, &self.node.users());
        if let Some(Plan { users, update }) = plan
            && let Some(change) = update.change
        {
            access::install(&*self.node, &users);
            // Nodes that are starting, too, cannot confirm it.
            let _ = acl::propagation::propagate(&*self.node, &users, change, false).await;
        }
        Ok(())
    }

    async fn record(&self, plan: Option<Plan>) -> Result<(), UpdateError> {
        let Some(Plan { update, .. }) = plan else { return Ok(()) };
        let cluster = Arc::clone(&self.node.cluster);
        self.node.on_core(async move { cluster.declare_files(update).await }).await
    }
}

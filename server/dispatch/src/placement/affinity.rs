//! LARDER AFFINITY.

use super::KeyPlacement;
use larder_base::layout::{Layout, Pattern, RULES_MAX};
use larder_commands::cluster::larder::affinity::{RuleList, RuleStatus};
use larder_engine::node::plan::{size, time};
use larder_engine::node::session::Session;
use larder_metadata::{Affinity, Evidence, MetadataCommand, MetadataError, MetadataPort, MetadataState, Refused, Rule};
use larder_protocol::{Args, ReplyBuffer};
use std::time::Duration;

const GROUP_BYTES_MAX: usize = 200;
/// Maximum attempts to change the rules after version conflicts, and the wait for their next version to arrive here.
const TRIES_MAX: usize = 5;
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);

fn patterns(words: Args<'_>) -> Result<Vec<Pattern>, String> {
    words.iter().map(Pattern::parse).collect()
}

fn add(affinity: &mut Affinity, args: Args<'_>) -> Result<(), String> {
    let group = &args[3];
    if !(1..=GROUP_BYTES_MAX).contains(&group.len())
        || !group.iter().all(|byte| byte.is_ascii_graphic() && *byte != b'*')
    {
        return Err(format!("the name of a group has 1 to {GROUP_BYTES_MAX} ASCII characters, without spaces and *"));
    }
    for pattern in patterns(args.from(4))? {
        if pattern.bytes.is_empty() {
            return Err("a pattern must not be empty".to_owned());
        }
        // A narrower rule would keep its keys out of the group.
        affinity
            .rules
            .retain(|(other, rule)| rule.evidence.is_none() || !pattern.is_prefix || !pattern.matches(&other.bytes));
        affinity.bans.retain(|(banned, _)| *banned != pattern);
        affinity.insert(pattern, Rule { group: String::from_utf8_lossy(group).into_owned(), evidence: None });
    }
    Ok(())
}

fn reason(pattern: &Pattern, evidence: Option<&Evidence>) -> String {
    let Some(Evidence { transactions, partner, in_scripts, .. }) = evidence else {
        return "added by an operator".to_owned();
    };
    let kind = if *in_scripts { "scripts" } else { "transactions" };
    let with = if partner == pattern { String::new() } else { format!(", with {partner}") };
    format!("learned from {transactions} distributed {kind}{with}")
}

impl KeyPlacement {
    pub async fn affinity(&self, session: &Session, args: Args<'_>, out: &mut ReplyBuffer) {
        if session.user().is_some_and(|user| !user.reads_prefix(b"") || user.is_bound_to_databases()) {
            return out.error("NOPERM affinity rules name keys, and need the permission to read all keys");
        }
        let Some(metadata) = self.router.routes.metadata() else {
            return out.error("ERR affinity rules need a cluster");
        };
        let is = |at: usize, word: &str| args[at].eq_ignore_ascii_case(word.as_bytes());
        let drop_all = |affinity: &mut Affinity| {
            let all = patterns(args.from(3))?;
            if let Some(unknown) = all.iter().find(|pattern| !affinity.rules.iter().any(|(other, _)| other == *pattern))
            {
                return Err(format!("no rule has the pattern {unknown}; see larder affinity list"));
            }
            all.iter().for_each(|pattern| affinity.ban(pattern, self.router.env.unix_ms()));
            Ok(())
        };
        let changed = match args.len() {
            3 if is(2, "list") => return out.verbatim(self.list_rules(&metadata.state()).await.to_string().as_bytes()),
            4 if is(2, "list") && is(3, "json") => {
                return out.bulk(&serde_json::to_vec(&self.list_rules(&metadata.state()).await).unwrap_or_default());
            }
            5.. if is(2, "add") && args.len() <= 4 + RULES_MAX => self.add_rules(metadata, args).await,
            5.. if is(2, "add") => Err(Refused::TooManyRules(RULES_MAX).to_string()),
            4.. if is(2, "drop") => self.change_rules(metadata, drop_all).await,
            _ => Err("syntax error".to_owned()),
        };
        match changed {
            Ok(()) => out.ok(),
            Err(reason) => out.error(&format!("ERR {reason}")),
        }
    }

    async fn add_rules(&self, metadata: &dyn MetadataPort, args: Args<'_>) -> Result<(), String> {
        let state = metadata.state();
        // On a smaller cluster, every node holds all keys anyway.
        if state.hosts().len() > state.replicas() {
            let mut affinity = state.affinity.clone();
            add(&mut affinity, args)?;
            let facts =
                self.facts(&affinity).await.ok_or("the keys cannot be measured while a partition is unavailable")?;
            let bytes = facts.group_bytes(&affinity.rules, &String::from_utf8_lossy(&args[3]));
            if bytes > facts.bytes_max(None) {
                let (group, node) = (size(bytes), size(facts.node_bytes));
                return Err(format!("the group would have {group}, more than half of the smallest node's {node}"));
            }
        }
        self.change_rules(metadata, |affinity| add(affinity, args)).await
    }

    async fn change_rules(
        &self,
        metadata: &dyn MetadataPort,
        edit: impl Fn(&mut Affinity) -> Result<(), String>,
    ) -> Result<(), String> {
        for _ in 0..TRIES_MAX {
            let mut state = metadata.state();
            let version = state.affinity.version + 1;
            let mut affinity = Affinity { version, ..state.affinity.clone() };
            edit(&mut affinity)?;
            let is_done = match metadata.propose(MetadataCommand::SetAffinity(affinity)).await {
                Ok(_) => true,
                Err(MetadataError::Refused(Refused::Outdated)) => false,
                Err(MetadataError::Refused(refused)) => return Err(refused.to_string()),
                Err(error) => return Err(format!("the change is not confirmed, and may still take effect: {error}")),
            };
            while state.affinity.version < version
                && self.router.env.timeout(APPLY_TIMEOUT, metadata.changed(&state)).await.is_some()
            {
                state = metadata.state();
            }
            if is_done {
                return Ok(());
            }
        }
        Err(Refused::Outdated.to_string())
    }

    pub async fn list_rules(&self, state: &MetadataState) -> RuleList {
        let (sizes, map, is_unused) = (
            self.rule_sizes(&state.affinity).await.unwrap_or_default(),
            self.router.routes.sharded_map(),
            self.wants_one_partition(state),
        );
        let rules = state.affinity.rules.iter().map(|(pattern, Rule { group, evidence })| {
            let partition = state.plan.as_ref().and_then(|plan| plan.groups.get(group)).copied();
            let is_in = |layout: &Layout| partition.is_some_and(|id| layout.rules.contains(&(pattern.clone(), id)));
            let state = match () {
                () if is_unused => "unused",
                () if map.layouts().all(is_in) => "active",
                () if map.layouts().last().is_some_and(is_in) => "migrating",
                () => "pending",
            };
            RuleStatus {
                group: group.clone(),
                pattern: pattern.to_string(),
                state: state.to_owned(),
                partition: partition.map(|id| id.0),
                leader: partition.and_then(|id| self.router.routes.leader(id)).map(|no| no.0),
                keys: sizes.get(pattern).map(|(keys, _)| *keys),
                bytes: sizes.get(pattern).map(|(_, bytes)| *bytes),
                learned: evidence.is_some(),
                reason: reason(pattern, evidence.as_ref()),
            }
        });
        let mut list = RuleList { rules: rules.collect(), notes: Vec::new() };
        list.rules.sort_by(|one, other| one.group.cmp(&other.group));
        list.notes
            .extend(is_unused.then(|| "this cluster needs no rules, since one partition can hold all keys".to_owned()));
        list.notes.extend(map.pins.iter().map(|(key, partition)| {
            format!(
                "{} is too large to migrate, and stays in partition {partition} until it shrinks",
                Pattern::name(key)
            )
        }));
        let bans = state
            .affinity
            .bans
            .iter()
            .filter_map(|(pattern, until)| Some((pattern, until.checked_sub(self.router.env.unix_ms())?)));
        list.notes.extend(bans.map(|(pattern, ms)| {
            format!("{pattern} was dropped or is too large, and is not learned for {}", time(ms / 1000))
        }));
        list
    }
}

//! The handshake keys that nodes use if no cluster secret is configured.
//!
//! A process that passes the handshake on the peer port can read and change all data. So a new node has to be able to
//! log in as a `default` user who can, too. Members also know the cluster's hash seed, by which they get back in after
//! that user was changed.

use larder_base::feature_level::FeatureLevel;
use larder_base::ids::NodeNo;
use larder_base::users::DEFAULT;
use larder_engine::acl;
use larder_metadata::MetadataState;
use larder_peer::{NO_KEY, Password, password_key};

/// The keys that node `me` proves and accepts, in the order in which it tries them. `own` is the password that it was
/// started with. `None` as long as `state` is from before the node has joined.
pub(crate) fn link_keys(state: &MetadataState, me: NodeNo, own: &Password) -> Option<Vec<Vec<u8>>> {
    let cluster = state.cluster.as_ref().filter(|_| state.nodes.contains_key(&me))?;
    let member = [b"member:", &cluster.settings.hash_seed[..]].concat();
    let is_limited = match state.users.all.get(DEFAULT) {
        Some(record) => !acl::read(DEFAULT, record.no, &record.rules.0).is_unlimited(),
        // A founder has yet to record the users of its files.
        None => own.is_limited && state.users.is_pristine(),
    };
    if is_limited && state.level >= FeatureLevel::GUARDED_PORTS {
        return Some(vec![member]);
    }
    let own = own.digest.as_deref();
    // The node's own password is valid even before the cluster has recorded it.
    let unrecorded = own.filter(|own| state.users.password.configured.get(&me).is_none_or(|known| known != own));
    let mut passwords = state.users.default_passwords().or_else(|| unrecorded.map(|own| vec![own.to_owned()]));
    if let Some(passwords) = &mut passwords {
        passwords.sort_by(|one, other| (Some(&one[..]) != own, one).cmp(&(Some(&other[..]) != own, other)));
        passwords.dedup();
    }
    // A node that starts from older files has to reach nodes of 0.2, which know no key, to tell that they still run.
    let is_open = passwords.is_none() || state.level < FeatureLevel::THIRD;
    let passwords = passwords.into_iter().flatten().map(|digest| password_key(&digest));
    Some(is_open.then_some(NO_KEY).into_iter().chain(passwords).chain([member]).collect())
}

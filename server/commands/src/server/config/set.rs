//! CONFIG SET: cluster-wide settings go through the metadata group, the others apply to this node.

use crate::connection::arguments::text;
use crate::server::acl;
use bytes::Bytes;
use futures::FutureExt;
use larder_config::{SetError, ValidatedSettings};
use larder_engine::CommandError;
use larder_engine::flow::Flow;
use larder_engine::node::metadata_update::unchanged;
use larder_engine::node::{ConnectionContext, NodePort};
use larder_protocol::{Args, ReplyBuffer};
use std::sync::Arc;

pub(super) fn set(
    context: &mut ConnectionContext<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Flow, CommandError> {
    let pairs = pairs(args)?;
    let checked = context.node.settings().check(&pairs).map_err(refusal)?;
    let mut changing = change(Arc::clone(context.node), checked, ReplyBuffer::new(reply.version())).boxed();
    Ok(match (&mut changing).now_or_never() {
        Some(answer) => {
            reply.raw(&answer);
            Flow::Done
        }
        None => Flow::Wait(changing),
    })
}

fn pairs(args: Args<'_>) -> Result<Vec<(String, String)>, CommandError> {
    if !args.len().is_multiple_of(2) {
        return Err(CommandError::Syntax);
    }
    let pair = |at: usize| {
        let name = text(&args[at]).into_owned();
        // CONFIG REWRITE could not store other bytes, and a password that it had to alter would lock out every client.
        match std::str::from_utf8(&args[at + 1]) {
            Ok(value) => Ok((name, value.to_owned())),
            Err(_) => {
                let reason = "argument must be UTF-8 text: the configuration file cannot hold other bytes".into();
                Err(refusal(SetError::Invalid { name, reason }))
            }
        }
    };
    (2..args.len()).step_by(2).map(pair).collect()
}

fn refusal(error: SetError) -> CommandError {
    let text = match error {
        SetError::Unknown(name) => format!("ERR Unknown option or number of arguments for CONFIG SET - '{name}'"),
        SetError::Invalid { name, reason } => {
            format!("ERR CONFIG SET failed (possibly related to argument '{name}') - {reason}")
        }
    };
    CommandError::Other(text.into())
}

/// Returns the encoded reply.
async fn change(node: Arc<dyn NodePort>, mut local: ValidatedSettings, mut reply: ReplyBuffer) -> Bytes {
    // The fallible changes come first. That also keeps a lower `maxmemory` from evicting by the policy that the same
    // command replaces.
    if let Err(error) = change_fallible(&*node, &mut local).await {
        error.write(&mut reply);
        return reply.take();
    }
    let is_password = local.has(|setting| setting.name == "requirepass");
    node.settings().store(local);
    node.settings_changed();
    if let Some(changed) = is_password.then(|| acl::password::password_changed(&node, &reply)).flatten() {
        return changed.await;
    }
    reply.ok();
    reply.take()
}

/// Takes the certificates and the cluster-wide settings out of `checked`, and changes both or neither.
async fn change_fallible(node: &dyn NodePort, checked: &mut ValidatedSettings) -> Result<(), CommandError> {
    let settings = node.settings();
    let certificates = checked.extract(|setting| setting.name.starts_with("tls-"));
    let before = (!certificates.is_empty()).then(|| settings.store(certificates));
    let shared = checked.extract(|setting| setting.change.is_cluster_wide());

    let outcome = match before.as_ref().map_or(Ok(()), |_| node.reload_certificates()) {
        Err(reason) => Err(CommandError::Other(format!("ERR CONFIG SET failed - {reason}").into())),
        Ok(()) if shared.is_empty() => Ok(()),
        Ok(()) => node.set_cluster_settings(shared.into_values()).await.map_err(|why| unchanged("settings", why)),
    };
    if let Some(before) = before.filter(|_| outcome.is_err()) {
        settings.store(before);
        let _ = node.reload_certificates();
    }
    outcome
}

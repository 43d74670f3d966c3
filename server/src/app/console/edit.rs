//! The key browser's conditional writes, and what it needs to know before it offers them.

use crate::app::http_client::{Visit, error_of, unsupported};
use larder_engine::acl::Call;
use larder_engine::node::session::Session;
use larder_engine::spec::lookup::Lookup;
use larder_protocol::{Args, ReplyBuffer};
use larder_telemetry::Refusal;

/// WATCH also fails for changes to other parts of the key, which are no conflict.
const ATTEMPTS: usize = 20;

/// Runs a write if some reads still have the replies that the user has seen.
///
/// The first of `lists` has the key, and the expected reply to each read, in RESP. The reads follow, and then the
/// write. The result is that of EXEC, an error, or null if a reply differs.
pub(super) async fn write_if_unchanged(visit: &mut Visit, lists: &[Args<'_>]) -> Result<ReplyBuffer, Refusal> {
    let (expected, reads, write) = match lists {
        [expected, reads @ .., write] if expected.len() == 1 + reads.len() => (expected, reads, write),
        _ => return Err(Refusal::new(400, "an edit needs a key, a reply for each read, the reads and a write")),
    };
    lists[1..].iter().try_for_each(|command| unsupported::check([*command].into_iter()))?;
    for _ in 0..ATTEMPTS {
        visit.prepare(&[b"WATCH", &expected[0]], 422).await?;
        for (at, read) in reads.iter().enumerate() {
            let mut reply = visit.execute(&read.iter().collect::<Vec<_>>()).await?;
            if *reply.as_slice() != expected[1 + at] {
                if error_of(reply.as_slice()).is_none() {
                    reply.truncate(0);
                    reply.null();
                }
                return Ok(reply);
            }
        }
        visit.prepare(&[b"MULTI"], 422).await?;
        visit.prepare(&write.iter().collect::<Vec<_>>(), 422).await?;
        let reply = visit.execute(&[b"EXEC"]).await?;
        if reply.as_slice() != b"*-1\r\n" {
            return Ok(reply);
        }
    }
    Err(Refusal::new(409, "Nothing was saved, because other clients keep changing this key. Try again."))
}

/// Whether the user may run a command. Asking leaves no entry in ACL LOG.
pub(super) fn is_permitted(session: &Session, args: Args<'_>) -> bool {
    Lookup::for_clients().find(args).is_ok_and(|entry| {
        let call = Call { entry, args, database: session.database };
        entry.spec.arity.allows(args.len()) && session.user().is_none_or(|user| user.check(&call).is_ok())
    })
}

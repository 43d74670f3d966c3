//! The commands that cannot work in a request, because it has a time limit and its connection ends with it.

use larder_engine::Control;
use larder_engine::spec::blocking::WaitFor;
use larder_engine::spec::lookup::{CommandEntry, Lookup};
use larder_protocol::Args;
use larder_telemetry::Refusal;

const NEEDS_CONNECTION: &str = "it needs a connection that lasts, and each request here has its own. Use redis-cli";

/// Refuses a request of the dashboard unless all of its commands can work. Unknown and malformed commands are left to
/// the executor.
pub fn check<'a>(commands: impl Iterator<Item = Args<'a>>) -> Result<(), Refusal> {
    let mut in_multi = false;
    for args in commands {
        let Ok(entry) = Lookup::for_clients().find(args) else { continue };
        if let Some(reason) = reason(entry, args, in_multi) {
            return Err(Refusal::new(422, format!("{} is not available in the dashboard: {reason}.", name(entry))));
        }
        in_multi = entry.controls(Control::Multi) || in_multi && !matches!(entry.name, "exec" | "discard");
    }
    if in_multi { Err(Refusal::new(422, "MULTI needs its EXEC in the same request.")) } else { Ok(()) }
}

/// The same for the REST API. There commands may block, each has exactly one reply, and none changes the connection.
pub fn check_rest<'a>(commands: impl Iterator<Item = Args<'a>>) -> Result<(), Refusal> {
    for entry in commands.filter_map(|args| Lookup::for_clients().find(args).ok()) {
        let reason = match entry.name {
            "multi" | "exec" | "discard" => Some("post the commands of a transaction to /multi-exec"),
            "subscribe" | "psubscribe" => Some("request /subscribe/CHANNEL or /psubscribe/PATTERN instead"),
            "auth" | "hello" | "reset" | "quit" => Some("each request logs in with its token"),
            "select" | "unwatch" | "unsubscribe" | "punsubscribe" | "sunsubscribe" | "client|pipeline-order" => {
                Some(NEEDS_CONNECTION)
            }
            _ => common_reason(entry),
        };
        if let Some(reason) = reason {
            return Err(Refusal::new(400, format!("ERR {} is not available over HTTP: {reason}.", name(entry))));
        }
    }
    Ok(())
}

fn name(entry: &CommandEntry) -> String {
    entry.name.replace('|', " ").to_uppercase()
}

fn reason(entry: &CommandEntry, args: Args<'_>, in_multi: bool) -> Option<&'static str> {
    // In a transaction, no command waits.
    let may_wait = !in_multi && entry.spec.arity.allows(args.len());
    let timeout = entry.blocking.filter(|_| may_wait).map(|blocking| (blocking.timeout)(args));
    match entry.name {
        _ if matches!(timeout, Some(Ok(WaitFor::Ever | WaitFor::Ms(_)))) => {
            Some("it blocks. Use its non-blocking form, or redis-cli")
        }
        "auth" | "hello" | "reset" | "quit" => Some("use Log out to change the user"),
        _ => common_reason(entry),
    }
}

fn common_reason(entry: &CommandEntry) -> Option<&'static str> {
    match entry.name {
        "subscribe" | "psubscribe" | "ssubscribe" | "monitor" | "sync" | "psync" => {
            Some("it keeps sending messages. Use redis-cli")
        }
        "watch"
        | "wait"
        | "waitaof"
        | "readonly"
        | "readwrite"
        | "asking"
        | "replconf"
        | "script|debug"
        | "client|reply"
        | "client|tracking"
        | "client|caching"
        | "client|setname"
        | "client|setinfo"
        | "client|no-evict"
        | "client|no-touch"
        | "client|maint_notifications" => Some(NEEDS_CONNECTION),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(lines: &str) -> Option<String> {
        let input = format!("{}\r\n", lines.replace(';', "\r\n"));
        let batch = super::super::decode(input.as_bytes()).unwrap();
        check(batch.iter(input.as_bytes())).err().map(|refusal| refusal.reason)
    }

    #[test]
    fn the_rest_api_refuses_connection_state_but_may_block() {
        let is_refused = |line: &str| {
            let input = format!("PING\r\n{line}\r\n");
            check_rest(super::super::decode(input.as_bytes()).unwrap().iter(input.as_bytes())).is_err()
        };
        for line in ["multi", "EXEC", "SELECT 1", "HELLO 3", "UNSUBSCRIBE a b", "MONITOR", "CLIENT REPLY OFF"] {
            assert!(is_refused(line), "{line}");
        }
        assert!(!["BLPOP k 0", "NOSUCH", "CLIENT LIST", "PUBLISH c m"].into_iter().any(is_refused));
    }

    #[test]
    fn commands_that_wait_or_need_a_lasting_connection_are_refused() {
        for lines in ["GET k", "NOSUCH", "BLPOP", "XREAD STREAMS s 0", "MULTI;BLPOP k 0;EXEC", "MULTI;DISCARD;PING"] {
            assert_eq!(refusal(lines), None, "{lines}");
        }
        for (lines, begins) in [
            ("SET k v;blpop k 1", "BLPOP is not available in the dashboard: it blocks"),
            ("XREAD BLOCK 0 STREAMS s $", "XREAD is not"),
            ("MULTI;EXEC;BZPOPMIN z 0", "BZPOPMIN is not"),
            ("MULTI;SUBSCRIBE c;EXEC", "SUBSCRIBE is not"),
            ("client reply off", "CLIENT REPLY is not"),
            ("HELLO 3", "HELLO is not"),
            ("MULTI;SET k v", "MULTI needs its EXEC"),
        ] {
            assert!(refusal(lines).is_some_and(|reason| reason.starts_with(begins)), "{lines}");
        }
    }
}

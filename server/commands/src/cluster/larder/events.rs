//! LARDER EVENTS: the cluster's event log, as lines and as JSON.

use super::LARDER_ROW;
use crate::connection::arguments::is;
use futures::FutureExt;
use larder_base::text::printable;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, Event, OnConnection};
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, ReplyBuffer};

pub(super) static EVENTS: CommandSpec = CommandSpec {
    name: "events",
    arity: Arity::AtLeast(2),
    since: "0.3.0",
    usage: "[JSON]",
    summary: "Show the cluster's latest events, such as joins, failovers, checkpoints and changed settings, as lines or as JSON.",
    complexity: "O(N), N events",
    handler: Handler::Connection(&OnConnection(show)),
    ..LARDER_ROW
};

fn show(context: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let json = match (args.len(), args.get(2)) {
        (2, _) => false,
        (3, Some(word)) if is(word, "JSON") => true,
        _ => return Err(CommandError::Syntax),
    };
    let events = context.node.events().ok_or(CommandError::text("ERR this node has not joined a cluster yet"))?;
    let mut reply = ReplyBuffer::new(reply.version());
    let shown = events.map(move |events| {
        match json {
            true => reply.bulk(&serde_json::to_vec(&events).unwrap_or_default()),
            false => {
                reply.verbatim(events.events.iter().map(|event| line(event) + "\n").collect::<String>().as_bytes())
            }
        }
        reply.take()
    });
    Ok(Flow::Wait(shown.boxed()))
}

/// An event as one line.
pub fn line(Event { time_ms, kind, severity, message, .. }: &Event) -> String {
    printable(&format!("{}  {severity:<7}  {kind:<11}  {message}", utc(time_ms / 1000))).into_owned()
}

/// A Unix time as in RFC 3339.
fn utc(seconds: u64) -> String {
    // Years are counted from March, so that a leap day is the last of its year. An era has 400 years.
    let days = seconds / 86_400 + 719_468;
    let (era, of_era) = (days / 146_097, days % 146_097);
    let years = (of_era - of_era / 1460 + of_era / 36_524 - of_era / 146_096) / 365;
    let of_year = of_era - (365 * years + years / 4 - years / 100);
    let months = (5 * of_year + 2) / 153;
    let (year, month) = (400 * era + years + u64::from(months >= 10), (months + 2) % 12 + 1);
    let day = of_year - (153 * months + 2) / 5 + 1;
    format!("{year}-{month:02}-{day:02}T{:02}:{:02}:{:02}Z", seconds / 3600 % 24, seconds / 60 % 60, seconds % 60)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_is_one_line_with_its_date() {
        let dates = ["1970-01-01T00:00:00Z", "2000-02-29T23:59:59Z", "2100-03-01T00:00:00Z"];
        assert_eq!([0, 951_868_799, 4_107_542_400].map(utc), dates);
        let (kind, severity, message) = ("join".into(), "info".into(), "a\nb".into());
        let event = Event { id: String::new(), time_ms: 1_700_000_000_999, kind, severity, node: None, message };
        assert_eq!(line(&event), "2023-11-14T22:13:20Z  info     join         a\\nb");
    }
}

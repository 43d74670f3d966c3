//! Parses the values of settings, with the errors of Redis's CONFIG SET.

use super::database_limits;
use super::key_events::Classes;
use super::networks::Networks;
use super::save_points::SavePoints;
use super::setting::{Kind, Setting};
use larder_base::topology::HostPort;

/// Converts `text` to the form that CONFIG GET shows.
pub(super) fn parse(setting: &Setting, text: &str) -> Result<String, String> {
    match setting.kind {
        Kind::Text => Ok(text.to_string()),
        Kind::Words => Ok(text.split_whitespace().collect::<Vec<_>>().join(" ")),
        Kind::YesNo => match text.to_ascii_lowercase().as_str() {
            word @ ("yes" | "no") => Ok(word.to_string()),
            _ => Err("argument must be 'yes' or 'no'".into()),
        },
        Kind::OneOf(words) => match words.iter().find(|word| word.eq_ignore_ascii_case(text)) {
            Some(word) => Ok(word.to_string()),
            None => Err(format!("argument(s) must be one of the following: {}", words.join(", "))),
        },
        Kind::StopOptions => stop_options(text),
        Kind::Bytes(min, max) => bytes(text, min, max),
        Kind::BytesOrShare if !text.ends_with('%') => bytes(text, 0, i64::MAX as u64),
        Kind::Mode => mode(text),
        Kind::BytesOrNever if text == "-1" => Ok(text.to_owned()),
        Kind::BytesOrNever => {
            let bytes = parse_bytes(text).filter(|bytes| i64::try_from(*bytes).is_ok());
            bytes.map(|bytes| bytes.to_string()).ok_or("argument must be a memory value, or -1".into())
        }
        Kind::BytesOrPercent | Kind::BytesOrShare => match text.strip_suffix('%').map(str::parse::<u64>) {
            Some(Ok(0)) => Ok("0".into()),
            Some(Ok(percent @ ..=100)) => Ok(format!("{percent}%")),
            Some(Ok(_)) => Err("percentage argument must be less or equal to 100".into()),
            Some(Err(_)) => Err("argument must be a memory or percent value".into()),
            None => {
                let bytes = parse_bytes(text).filter(|bytes| i64::try_from(*bytes).is_ok());
                bytes.map(|bytes| bytes.to_string()).ok_or("argument must be a memory or percent value".into())
            }
        },
        Kind::Integer(min, max) => integer(text, min, max),
        Kind::Capped(min, max, low, high) => {
            integer(text, min, max).map(|number| number.parse().map_or(low, |n: i64| n.clamp(low, high)).to_string())
        }
        Kind::Port if text.is_empty() => Ok(String::new()),
        Kind::Port => integer(text, 0, 65_535),
        Kind::HostPort if text.is_empty() => Ok(String::new()),
        Kind::HostPort => {
            parse_host_port(text).map(|address| address.to_string()).ok_or("argument must be HOST:PORT".into())
        }
        Kind::DatabaseLimits => database_limits::parse(text).map(|limits| database_limits::format(&limits)),
        Kind::KeyPatterns => {
            super::protection::parse(text).map(|_| text.split_whitespace().collect::<Vec<_>>().join(" "))
        }
        Kind::SavePoints => match SavePoints::parse(text) {
            Some(_) => Ok(text.split_whitespace().collect::<Vec<_>>().join(" ")),
            None => Err("Invalid save parameters: pairs of seconds and changes are wanted".into()),
        },
        Kind::Networks => match Networks::parse(text) {
            Some(_) => Ok(text.split_whitespace().collect::<Vec<_>>().join(" ")),
            None => Err("argument must be addresses or networks, such as 10.0.0.7 or 10.1.0.0/16".into()),
        },
        Kind::KeyEvents => match Classes::parse(text) {
            Some(classes) => Ok(classes.to_string()),
            None => Err("Invalid event class character. Use 'Ag$lshzxeKEtmdnocSTIV'.".into()),
        },
        Kind::OutputLimits => output_limits(text).map(|limits| format_output_limits(&limits)),
    }
}

fn stop_options(text: &str) -> Result<String, String> {
    const WORDS: [&str; 5] = ["default", "save", "nosave", "now", "force"];
    let text = text.to_ascii_lowercase();
    let given: Vec<&str> = text.split_whitespace().collect();
    if given.is_empty() || given.iter().any(|word| !WORDS.contains(word)) {
        return Err(format!("argument(s) must be one of the following: {}", WORDS.join(", ")));
    }
    if given.contains(&"save") && given.contains(&"nosave") {
        return Err("shutdown options SAVE and NOSAVE can't be used simultaneously".into());
    }
    let options: Vec<&str> = WORDS[1..].iter().copied().filter(|word| given.contains(word)).collect();
    Ok(if options.is_empty() { WORDS[0].into() } else { options.join(" ") })
}

fn bytes(text: &str, min: u64, max: u64) -> Result<String, String> {
    let bytes = parse_bytes(text).ok_or("argument must be a memory value")?;
    if !(min..=max).contains(&bytes) {
        return Err(format!("argument must be between {min} and {max} inclusive"));
    }
    Ok(bytes.to_string())
}

fn mode(text: &str) -> Result<String, String> {
    match u64::from_str_radix(text, 8) {
        Ok(mode @ ..=0o777) => Ok(format!("{mode:o}")),
        Ok(_) => Err("argument must be between 0 and 777 inclusive".into()),
        Err(_) => Err("argument couldn't be parsed as an octal number".into()),
    }
}

fn integer(text: &str, min: i64, max: i64) -> Result<String, String> {
    let value = text.parse().ok().filter(|value: &i64| value.to_string() == text);
    let value = value.ok_or("argument couldn't be parsed into an integer")?;
    if !(min..=max).contains(&value) {
        return Err(format!("argument must be between {min} and {max} inclusive"));
    }
    Ok(value.to_string())
}

/// A number of bytes as redis.conf writes it: `k`, `m`, `g` are powers of 1000, `kb`, `mb`, `gb` powers of 1024.
pub fn parse_bytes(text: &str) -> Option<u64> {
    let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let factor: u64 = match unit.to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "k" => 1000,
        "kb" => 1 << 10,
        "m" => 1_000_000,
        "mb" => 1 << 20,
        "g" => 1_000_000_000,
        "gb" => 1 << 30,
        _ => return None,
    };
    number.parse::<u64>().ok()?.checked_mul(factor)
}

/// `HOST:PORT`; an IPv6 address may be in brackets. Port 0 is refused, since nothing can be reached there.
pub fn parse_host_port(text: &str) -> Option<HostPort> {
    let (host, port) = text.rsplit_once(':')?;
    let host = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host);
    let port = port.parse().ok().filter(|port| *port != 0)?;
    (!host.is_empty() && !host.contains(char::is_whitespace)).then(|| HostPort { host: host.to_string(), port })
}

/// A node's address as people write it: `HOST:PORT`, a host with the default port, or a port on this machine.
pub fn parse_node_address(text: &str) -> Option<HostPort> {
    let is_ipv6 = |host: &str| host.split('%').next().is_some_and(|host| host.parse::<std::net::Ipv6Addr>().is_ok());
    let is_host = |host: &str| is_ipv6(host) || !host.contains([':', '/', '@', ',', '[', ']']);
    let parse = |text: &str| parse_host_port(text).filter(|address| is_host(&address.host));
    match text.bytes().all(|byte| byte.is_ascii_digit()) {
        true => parse(&format!("127.0.0.1:{text}")),
        false => parse(text).or_else(|| parse(&format!("{text}:{}", crate::default_of("port")))),
    }
}

/// The classes of clients, as redis.conf names them. There are no replication links on the client ports, so `slave` is
/// accepted and reported for the sake of existing files.
const CLASSES: [&str; 3] = ["normal", "slave", "pubsub"];

/// Hard bytes, soft bytes and soft seconds of each class.
pub(super) type OutputLimits = [Option<[u64; 3]>; 3];

pub(super) fn output_limits(text: &str) -> Result<OutputLimits, String> {
    let words: Vec<&str> = text.split_whitespace().collect();
    if words.is_empty() || !words.len().is_multiple_of(4) {
        return Err("Wrong number of arguments in buffer limit configuration.".into());
    }
    let mut limits = OutputLimits::default();
    for group in words.chunks(4) {
        // `replica` is the newer word for `slave`.
        let class = if group[0].eq_ignore_ascii_case("replica") { "slave" } else { group[0] };
        let class = CLASSES.iter().position(|known| known.eq_ignore_ascii_case(class));
        let class = class.ok_or("Invalid client class specified in buffer limit configuration.")?;
        let numbers = (parse_bytes(group[1]), parse_bytes(group[2]), group[3].parse().ok());
        let (Some(hard), Some(soft), Some(seconds)) = numbers else {
            return Err("Error in hard, soft or soft_seconds setting in buffer limit configuration.".into());
        };
        limits[class] = Some([hard, soft, seconds]);
    }
    Ok(limits)
}

pub(super) fn format_output_limits(limits: &OutputLimits) -> String {
    let groups = CLASSES
        .iter()
        .zip(limits)
        .filter_map(|(class, limit)| limit.map(|[hard, soft, seconds]| format!("{class} {hard} {soft} {seconds}")));
    groups.collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_are_those_of_redis() {
        assert_eq!(parse_bytes("1k"), Some(1000));
        assert_eq!(parse_bytes("1KB"), Some(1024));
        assert_eq!(parse_bytes("3gb"), Some(3 << 30));
        assert_eq!(parse_bytes("7"), Some(7));
        for wrong in ["", "x", "1tb", "-1", "99999999999999999999", "99999999999gb", "1 mb"] {
            assert_eq!(parse_bytes(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn permissions_are_octal_in_every_notation() {
        for text in ["unixsocketperm 0770", "unixsocketperm = 770", "unixsocketperm = 0o770", "unixsocketperm = '770'"]
        {
            let settings = crate::Settings::from_text(text).unwrap();
            assert_eq!(settings.find("unixsocketperm").unwrap(), "770", "{text}");
            assert_eq!(settings.to_text(text).unwrap().trim(), text);
        }
        assert!(["778", "1000", "-1", "rw", ""].iter().all(|wrong| mode(wrong).is_err()));
    }

    #[test]
    fn addresses_of_both_families_are_read() {
        let parsed = parse_host_port("[::1]:7000").unwrap();
        assert_eq!((parsed.host.as_str(), parsed.port), ("::1", 7000));
        assert_eq!(parse_host_port("host.example:1").unwrap().host, "host.example");
        for wrong in ["", "host", ":1", "host:", "host:x", "host:99999", "[]:1", "foo:0"] {
            assert_eq!(parse_host_port(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn output_limits_are_read_by_class() {
        let limits = output_limits("normal 1kb 0 0 replica 5 6 7").unwrap();
        assert_eq!(format_output_limits(&limits), "normal 1024 0 0 slave 5 6 7");
        assert!(output_limits("normal 1 2").is_err());
        assert!(output_limits("other 1 2 3").is_err());
    }
}

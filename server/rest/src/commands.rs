//! The commands of a request: in its body as JSON, or in its path.

use crate::{json, token};
use larder_protocol::ReplyBuffer;
use larder_telemetry::Refusal;
use percent_encoding::percent_decode_str;

/// The most commands of one request.
pub const COMMANDS_MAX: usize = 10_000;
/// The most arguments of all of them together, including their names.
pub const ARGUMENTS_MAX: usize = 1_000_000;

/// How the commands of a request are to run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Endpoint {
    Command,
    Pipeline,
    Transaction,
    /// SUBSCRIBE or PSUBSCRIBE, answered with server-sent events.
    Subscription,
}

impl Endpoint {
    /// Python's client sends `//pipeline` if its URL ends with a slash.
    pub fn of(path: &str) -> Self {
        let path = path.trim_matches('/');
        let begins_with = |name: &str| path.split('/').next().is_some_and(|first| first.eq_ignore_ascii_case(name));
        match path {
            "pipeline" => Self::Pipeline,
            "multi-exec" => Self::Transaction,
            _ if begins_with("subscribe") || begins_with("psubscribe") => Self::Subscription,
            _ => Self::Command,
        }
    }
}

/// One or more commands, encoded as a client sends them in RESP.
#[derive(Default)]
pub struct Commands {
    resp: ReplyBuffer,
    count: usize,
    arguments: usize,
}

impl Commands {
    /// Translates a request.
    ///
    /// # Errors
    /// If it is malformed, or exceeds a limit.
    pub fn parse(path: &str, query: &str, body: &[u8]) -> Result<Self, Refusal> {
        let mut commands = Self::default();
        match (Endpoint::of(path), path.trim_start_matches('/')) {
            (Endpoint::Command, "") => json::one(body, &mut commands)?,
            (Endpoint::Command, path) => commands.push_path(path, query, body)?,
            // The clients send the body `[]`.
            (Endpoint::Subscription, path) => commands.push_path(path, "", &[])?,
            _ => json::several(body, &mut commands)?,
        }
        Ok(commands)
    }

    pub fn as_resp(&self) -> &[u8] {
        self.resp.as_slice()
    }

    pub fn count(&self) -> usize {
        self.count
    }

    /// Begins a command of so many arguments, if the limits allow it.
    pub(crate) fn begin(&mut self, arguments: usize) -> Result<(), Refusal> {
        self.count += 1;
        self.arguments += arguments;
        if self.count > COMMANDS_MAX || self.arguments > ARGUMENTS_MAX {
            let reason = format!("ERR a request may have {COMMANDS_MAX} commands and {ARGUMENTS_MAX} arguments");
            return Err(Refusal::new(413, reason));
        }
        self.resp.array_header(arguments);
        Ok(())
    }

    pub(crate) fn push_argument(&mut self, argument: &[u8]) {
        self.resp.bulk(argument);
    }

    /// The arguments are the path's segments, then the body unless it is empty, then the query's names and values.
    fn push_path(&mut self, path: &str, query: &str, body: &[u8]) -> Result<(), Refusal> {
        let segments: Vec<Vec<u8>> = path.split('/').map(|segment| percent_decode_str(segment).collect()).collect();
        let options: Vec<Vec<u8>> = parameters(query)
            .filter(|(name, _)| name != token::PARAMETER)
            .flat_map(|(name, value)| std::iter::once(name).chain((!value.is_empty()).then(|| decode_form(value))))
            .collect();
        let body = (!body.is_empty()).then_some(body);
        let arguments = segments.iter().map(Vec::as_slice).chain(body).chain(options.iter().map(Vec::as_slice));
        self.begin(arguments.clone().count())?;
        arguments.for_each(|argument| self.push_argument(argument));
        Ok(())
    }
}

/// The decoded name and the still encoded value of each parameter of a query.
pub(crate) fn parameters(query: &str) -> impl Iterator<Item = (Vec<u8>, &str)> {
    let pairs = query.split('&').filter(|pair| !pair.is_empty());
    pairs.map(|pair| pair.split_once('=').unwrap_or((pair, ""))).map(|(name, value)| (decode_form(name), value))
}

fn decode_form(text: &str) -> Vec<u8> {
    percent_decode_str(&text.replace('+', " ")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The arguments, joined by commas, with a `*` before each command. Or the status of the refusal.
    fn parse(target: &str, body: &str) -> Result<String, u16> {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let commands = Commands::parse(path, query, body.as_bytes()).map_err(|refusal| refusal.status)?;
        let text = String::from_utf8_lossy(commands.as_resp());
        Ok(text.split_terminator("\r\n").filter(|line| !line.starts_with('$')).collect::<Vec<_>>().join(","))
    }

    #[test]
    fn a_path_is_followed_by_the_body_and_the_query() {
        assert_eq!(parse("/set/a%2Fb+c/", "").unwrap(), "*3,set,a/b+c,");
        assert_eq!(parse("/SUBSCRIBE/a%2Fb/c?d", "[]").unwrap(), "*3,SUBSCRIBE,a/b,c");
        assert_eq!(parse("/set/k?EX=1&_token=a:b&NX&IFEQ=a+b", "[1]").unwrap(), "*8,set,k,[1],EX,1,NX,IFEQ,a b");
        assert_eq!(Commands::parse("/%ff", "", b"\0").unwrap().as_resp(), b"*2\r\n$1\r\n\xff\r\n$1\r\n\0\r\n");
    }

    #[test]
    fn numbers_keep_their_digits_and_strings_lose_their_escapes() {
        let body = r#" [ "a\"\\", "\ud83d\ude00é", "", 18446744073709551617, -0.10, 1e+21, true ,false ] "#;
        assert_eq!(parse("/", body).unwrap(), "*8,a\"\\,😀é,,18446744073709551617,-0.10,1e+21,true,false");
        for path in ["/pipeline", "//pipeline", "/multi-exec/"] {
            assert_eq!(parse(path, r#"[["a"],["b",1]]"#).unwrap(), "*1,a,*2,b,1");
        }
    }

    #[test]
    fn anything_else_is_refused() {
        let words =
            ["null", "{}", "[1]", "01", "1.", "-", "+1", "1e", "nan", "tru", "\"\\ud800\"", "\"\n\"", "\"\\", ""];
        for word in words {
            assert_eq!(parse("/", &format!("[1,{word}]")), Err(400), "{word}");
        }
        for body in ["", "[]", "1", "[1", "[1]]", "[1 2]", "[1][2]", &"[".repeat(100_000)] {
            assert_eq!((parse("/", body), parse("/pipeline", body)), (Err(400), Err(400)), "{body}");
        }
        for body in ["[1]", "[[]]", "[[1],]", "[[[1]]]"] {
            assert_eq!(parse("/pipeline", body), Err(400), "{body}");
        }
    }

    #[test]
    fn commands_and_arguments_are_limited() {
        let list = |element: &str, count| format!("[{}]", vec![element; count].join(","));
        assert!(parse("/pipeline", &list("[1]", COMMANDS_MAX)).is_ok());
        assert_eq!(parse("/pipeline", &list("[1]", COMMANDS_MAX + 1)), Err(413));
        assert_eq!(parse("/", &list("1", ARGUMENTS_MAX + 1)), Err(413));
        assert_eq!(parse("/pipeline", &list(&list("1", ARGUMENTS_MAX / 2 + 1), 2)), Err(413));
    }
}

//! Parses the argument syntax that the rows of the command table use. COMMAND DOCS reports the result, and redis-cli
//! builds its hints from it.
//!
//! ```text
//! key value [NX | XX] [EX seconds | KEEPTTL]      lower case: an argument    upper case: a word to type
//! <LEFT | RIGHT> timeout                          <..> groups, [..] may be left out, | separates alternatives
//! FIELDS numfields field ...                      ... repeats what stands before it
//! ```
//! An upper-case word belongs to the argument that follows it directly, if there is one.

/// One argument, or a group of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Argument {
    pub kind: Kind,
    /// The word that comes before it.
    pub token: Option<&'static str>,
    pub optional: bool,
    /// Whether it may be given several times.
    pub repeated: bool,
    /// Whether `token` comes each time.
    pub repeats_token: bool,
}

/// What an argument is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Kind {
    /// A value of this name.
    Value(&'static str),
    /// A word that is typed as it is: the token.
    Word,
    /// One of these.
    OneOf(Vec<Argument>),
    /// All of these, in order.
    Block(Vec<Argument>),
}

/// Parses the syntax described above.
///
/// # Panics
/// If the syntax is wrong. It comes from the command table, never from a client.
pub fn parse(usage: &'static str) -> Vec<Argument> {
    let mut parser = Parser { rest: usage };
    let arguments = parser.sequence();
    assert!(parser.rest.is_empty(), "{usage:?} goes on with {:?}", parser.rest);
    arguments
}

struct Parser {
    rest: &'static str,
}

impl Parser {
    /// The next symbol or word; both end at a space or bracket.
    fn peek(&self) -> &'static str {
        let rest = self.rest;
        let is_bracket = |letter| matches!(letter, '[' | ']' | '<' | '>');
        match rest.find(|letter| letter == ' ' || is_bracket(letter)) {
            Some(0) => &rest[..1],
            Some(end) => &rest[..end],
            None => rest,
        }
    }

    fn next(&mut self) -> &'static str {
        let next = self.peek();
        self.rest = self.rest[next.len()..].trim_start();
        next
    }

    /// Arguments up to the end, a closing bracket or a bar.
    fn sequence(&mut self) -> Vec<Argument> {
        let mut arguments = Vec::new();
        while !matches!(self.peek(), "" | "]" | ">" | "|") {
            let is_group = matches!(self.peek(), "[" | "<");
            let mut argument = self.argument();
            if self.peek() == "..." {
                self.next();
                argument.repeated = true;
                argument.repeats_token = is_group && argument.token.is_some();
            }
            arguments.push(argument);
        }
        arguments
    }

    fn argument(&mut self) -> Argument {
        match self.next() {
            "[" => Argument { optional: true, ..self.group("]") },
            "<" => self.group(">"),
            name if is_value(name) => Argument::new(Kind::Value(name)),
            token if self.peek() == "<" || is_value(self.peek()) => Argument { token: Some(token), ..self.argument() },
            token => Argument { token: Some(token), ..Argument::new(Kind::Word) },
        }
    }

    /// The content of a pair of brackets.
    fn group(&mut self, end: &str) -> Argument {
        let mut choices = vec![self.choice()];
        while self.peek() == "|" {
            self.next();
            choices.push(self.choice());
        }
        assert_eq!(self.next(), end, "a bracket is not closed");
        if choices.len() == 1 { choices.remove(0) } else { Argument::new(Kind::OneOf(choices)) }
    }

    fn choice(&mut self) -> Argument {
        let mut arguments = self.sequence();
        if arguments.len() == 1 { arguments.remove(0) } else { Argument::new(Kind::Block(arguments)) }
    }
}

fn is_value(word: &str) -> bool {
    word.starts_with(|letter: char| letter.is_ascii_lowercase())
}

impl Argument {
    fn new(kind: Kind) -> Self {
        Self { kind, token: None, optional: false, repeated: false, repeats_token: false }
    }

    /// Its own name, or those of its parts.
    pub fn name(&self) -> String {
        match &self.kind {
            Kind::Value(name) => (*name).to_string(),
            Kind::Word => self.token.unwrap_or_default().to_ascii_lowercase(),
            Kind::OneOf(parts) | Kind::Block(parts) => parts.iter().map(Self::name).collect::<Vec<_>>().join("-"),
        }
    }

    /// Its type in COMMAND DOCS.
    pub fn type_name(&self) -> &'static str {
        match &self.kind {
            Kind::Word => "pure-token",
            Kind::OneOf(_) => "oneof",
            Kind::Block(_) => "block",
            Kind::Value(name) => match *name {
                "key" | "key1" | "key2" | "newkey" | "destkey" | "sourcekey" | "source" | "destination" | "dst"
                | "src" => "key",
                "pattern" => "pattern",
                "unix-time-seconds" | "unix-time-milliseconds" => "unix-time",
                "longitude" | "latitude" | "radius" | "width" | "height" | "score" | "weight" | "timeout" => "double",
                "seconds" | "milliseconds" | "count" | "limit" | "offset" | "numkeys" | "numfields" | "port"
                | "index" | "rank" | "bit" | "slot" | "numreplicas" | "numlocal" | "cursor" | "increment"
                | "decrement" | "db" | "destination-db" | "index1" | "index2" | "ttl" | "client-id" | "maxage" => {
                    "integer"
                }
                _ => "string",
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use larder_engine::spec::table;

    /// Writes arguments as `parse` reads them.
    fn show(argument: &Argument) -> String {
        let parts = |parts: &[Argument], between: &str| parts.iter().map(show).collect::<Vec<_>>().join(between);
        let mut shown = match &argument.kind {
            Kind::Value(name) => (*name).to_string(),
            Kind::Word => String::new(),
            Kind::OneOf(choices) => parts(choices, " | "),
            Kind::Block(arguments) => parts(arguments, " "),
        };
        let is_group = matches!(argument.kind, Kind::OneOf(_) | Kind::Block(_));
        if is_group && (!argument.optional || argument.token.is_some()) {
            shown = format!("<{shown}>");
        }
        if let Some(token) = argument.token {
            shown = format!("{token} {shown}").trim_end().to_string();
        }
        match (argument.optional, argument.repeated) {
            (true, true) if argument.token.is_some() && !argument.repeats_token => format!("[{shown} ...]"),
            (true, true) => format!("[{shown}] ..."),
            (true, false) => format!("[{shown}]"),
            (false, true) => format!("{shown} ..."),
            (false, false) => shown,
        }
    }

    #[test]
    fn every_row_can_be_read_and_written_again() {
        for (name, spec) in table::named() {
            let arguments = parse(spec.usage);
            let shown = arguments.iter().map(show).collect::<Vec<_>>().join(" ");
            // Both spellings of an optional, repeated argument are treated as one.
            let normal = |text: &str| text.replace(" ...]", "] ...").replace(['<', '>'], "");
            assert_eq!(normal(&shown), normal(spec.usage), "{name}");
        }
    }

    #[test]
    fn words_belong_to_the_argument_behind_them() {
        let arguments = parse("key [EX seconds | KEEPTTL] [GET pattern] ...");
        assert_eq!(arguments.iter().map(Argument::name).collect::<Vec<_>>(), ["key", "seconds-keepttl", "pattern"]);
        let Kind::OneOf(choices) = &arguments[1].kind else { panic!("{arguments:?}") };
        assert_eq!((choices[0].token, &choices[0].kind), (Some("EX"), &Kind::Value("seconds")));
        assert_eq!((choices[1].token, &choices[1].kind), (Some("KEEPTTL"), &Kind::Word));
        assert!(arguments[2].optional && arguments[2].repeats_token && arguments[2].token == Some("GET"));
        let weights = &parse("[WEIGHTS weight ...]")[0];
        assert!(weights.optional && weights.repeated && !weights.repeats_token);
    }
}

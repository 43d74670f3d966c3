//! The expressions of APPLY and FILTER.

use super::row::{ColumnNo, Row, Value, parse_number};
use super::shown;
use crate::{Error, Result};
use std::borrow::Cow;
use std::cmp::Ordering;

const DEPTH_MAX: usize = 64;

pub(super) enum Expression {
    Literal(Value),
    Column(ColumnNo),
    Not(Box<Self>),
    Exists(Box<Self>),
    Function(fn(f64) -> f64, Box<Self>),
    /// Evaluated from the left. It is flat because a semantic router joins a term for each of its routes.
    Chain(Box<Self>, Vec<(Operator, Self)>),
}

#[derive(Clone, Copy)]
pub(super) enum Operator {
    Or,
    And,
    /// False for `!=`.
    Equals(bool),
    Compare(fn(Ordering) -> bool),
    Arithmetic(fn(f64, f64) -> f64),
    Divide,
}

/// The highest precedence. Only this operator groups from the right.
const POWER: u8 = 6;
/// Operators with their precedence. A symbol is listed before any of its prefixes, so that the longest matches.
const OPERATORS: [(&str, u8, Operator); 14] = [
    ("||", 1, Operator::Or),
    ("&&", 2, Operator::And),
    ("!=", 3, Operator::Equals(false)),
    ("==", 3, Operator::Equals(true)),
    ("<=", 3, Operator::Compare(Ordering::is_le)),
    (">=", 3, Operator::Compare(Ordering::is_ge)),
    ("<", 3, Operator::Compare(Ordering::is_lt)),
    (">", 3, Operator::Compare(Ordering::is_gt)),
    ("+", 4, Operator::Arithmetic(|left, right| left + right)),
    ("-", 4, Operator::Arithmetic(|left, right| left - right)),
    ("*", 5, Operator::Arithmetic(|left, right| left * right)),
    ("/", 5, Operator::Divide),
    ("%", 5, Operator::Arithmetic(|left, right| left % right)),
    ("^", POWER, Operator::Arithmetic(libm::pow)),
];

/// Finds the column of a property.
type Resolver<'a> = &'a mut dyn FnMut(&[u8]) -> Result<ColumnNo>;

impl Expression {
    pub fn parse(text: &[u8], resolve: Resolver<'_>) -> Result<Self> {
        let mut parser = Parser { rest: text, resolve };
        let expression = parser.chain(0, 0)?;
        if parser.rest.is_empty() { Ok(expression) } else { Err(parser.expected("an operator")) }
    }

    pub fn evaluate<'a>(&'a self, row: &'a Row) -> Result<Cow<'a, Value>> {
        Ok(match self {
            Self::Literal(value) => Cow::Borrowed(value),
            Self::Column(column) => Cow::Borrowed(row.get(*column)),
            Self::Not(operand) => Cow::Owned(Value::of_truth(!operand.evaluate(row)?.is_true())),
            Self::Exists(operand) => Cow::Owned(Value::of_truth(operand.evaluate(row)?.exists())),
            Self::Function(function, operand) => {
                Cow::Owned(operand.evaluate(row)?.number().map(function).map_or(Value::Null, Value::of_number))
            }
            Self::Chain(first, rest) => rest.iter().try_fold(first.evaluate(row)?, |left, (operator, right)| {
                operator.apply(&left, right, row).map(Cow::Owned)
            })?,
        })
    }
}

impl Operator {
    fn apply(self, left: &Value, right: &Expression, row: &Row) -> Result<Value> {
        let right = || right.evaluate(row);
        let compute = |function: &dyn Fn(f64, f64) -> f64| -> Result<Value> {
            let operands = operand(left)?.zip(operand(&*right()?)?);
            Ok(operands.map_or(Value::Null, |(left, right)| Value::of_number(function(left, right))))
        };
        Ok(match self {
            Self::Or => Value::of_truth(left.is_true() || right()?.is_true()),
            Self::And => Value::of_truth(left.is_true() && right()?.is_true()),
            // Non-numeric text is unequal to every number, rather than an error.
            Self::Equals(wanted) => Value::of_truth((compare(left, &*right()?) == Ok(Some(Ordering::Equal))) == wanted),
            Self::Compare(accepts) => Value::of_truth(compare(left, &*right()?)?.is_some_and(accepts)),
            Self::Arithmetic(function) => compute(&function)?,
            Self::Divide => compute(&|left, right| if right == 0.0 { f64::NAN } else { left / right })?,
        })
    }
}

/// Converts an operand to a number; `None` if the value is missing.
fn operand(value: &Value) -> Result<Option<f64>> {
    match value.number() {
        None if matches!(value, Value::List(_)) => Err(Error("ERR Could not convert a list to a number".into())),
        None if value.exists() => {
            Err(Error(format!("ERR Could not convert the value '{}' to a number", shown(value.text()))))
        }
        number => Ok(number),
    }
}

fn compare(left: &Value, right: &Value) -> Result<Option<Ordering>> {
    Ok(match (left, right) {
        (Value::Text(left), Value::Text(right)) => Some(left.cmp(right)),
        _ if !left.exists() || !right.exists() => (left.exists() == right.exists()).then_some(Ordering::Equal),
        _ => operand(left)?.zip(operand(right)?).and_then(|(left, right)| left.partial_cmp(&right)),
    })
}

struct Parser<'a, 'b> {
    rest: &'a [u8],
    resolve: Resolver<'b>,
}

impl<'a> Parser<'a, '_> {
    fn expected(&self, what: &str) -> Error {
        Error(format!("ERR Syntax error in an expression: expected {what} at '{}'", shown(self.rest)))
    }

    fn skip(&mut self, symbol: &str) -> bool {
        self.rest = self.rest.trim_ascii_start();
        self.rest.strip_prefix(symbol.as_bytes()).map(|rest| self.rest = rest).is_some()
    }

    /// Operands joined by operators of at least this precedence.
    fn chain(&mut self, lowest: u8, depth: usize) -> Result<Expression> {
        if depth > DEPTH_MAX {
            return Err(Error(format!("ERR an expression has at most {DEPTH_MAX} levels")));
        }
        let (first, mut rest) = (self.operand(depth + 1)?, Vec::new());
        while let Some(&(_, precedence, operator)) = OPERATORS.iter().find(|it| it.1 >= lowest && self.skip(it.0)) {
            rest.push((operator, self.chain(POWER.min(precedence + 1), depth + 1)?));
        }
        Ok(if rest.is_empty() { first } else { Expression::Chain(Box::new(first), rest) })
    }

    fn operand(&mut self, depth: usize) -> Result<Expression> {
        if self.skip("(") {
            let inner = self.chain(0, depth)?;
            if self.skip(")") { Ok(inner) } else { Err(self.expected("')'")) }
        } else if self.skip("!") {
            Ok(Expression::Not(Box::new(self.chain(POWER, depth)?)))
        } else if self.skip("-") {
            Ok(Expression::Function(|number| -number, Box::new(self.chain(POWER, depth)?)))
        } else if self.skip("+") {
            self.chain(POWER, depth)
        } else if self.skip("@") {
            let name = self.unescape(is_in_word);
            (self.resolve)(&name).map(Expression::Column)
        } else if let Some(quote) = ["'", "\""].into_iter().find(|quote| self.skip(quote)) {
            let text = self.unescape(|byte| [byte] != quote.as_bytes());
            if self.skip(quote) { Ok(Expression::Literal(Value::Text(text))) } else { Err(self.expected("a quote")) }
        } else {
            self.constant_or_call(depth)
        }
    }

    fn constant_or_call(&mut self, depth: usize) -> Result<Expression> {
        let (start, word) = (self.rest, self.word());
        if let Some(number) = parse_number(word) {
            return Ok(Expression::Literal(Value::of_number(number)));
        } else if word.eq_ignore_ascii_case(b"null") {
            return Ok(Expression::Literal(Value::Null));
        } else if !self.rest.trim_ascii_start().starts_with(b"(") {
            self.rest = start;
            return Err(self.expected("a number, a string or a @property"));
        }
        let function = match &word.to_ascii_lowercase()[..] {
            b"exists" => return Ok(Expression::Exists(Box::new(self.operand(depth)?))),
            b"abs" => libm::fabs,
            b"ceil" => libm::ceil,
            b"floor" => libm::floor,
            b"sqrt" => libm::sqrt,
            b"exp" => libm::exp,
            b"log" => libm::log,
            b"log2" => libm::log2,
            _ => return Err(Error(format!("ERR the function '{}' is not supported", shown(word)))),
        };
        Ok(Expression::Function(function, Box::new(self.operand(depth)?)))
    }

    /// A name or a number, with the sign of its exponent.
    fn word(&mut self) -> &'a [u8] {
        let text = self.rest;
        let continues = |at: &usize| {
            is_in_word(text[*at]) || matches!(text[..=*at], [.., b'0'..=b'9' | b'.', b'e' | b'E', b'+' | b'-'])
        };
        let (word, rest) = text.split_at((0..text.len()).take_while(continues).count());
        self.rest = rest;
        word
    }

    /// Takes bytes for as long as they are accepted or escaped.
    fn unescape(&mut self, accepts: impl Fn(u8) -> bool) -> Vec<u8> {
        let mut text = Vec::new();
        loop {
            let (byte, rest) = match self.rest {
                [b'\\', byte, rest @ ..] if byte.is_ascii_punctuation() || *byte == b' ' => (byte, rest),
                [byte, rest @ ..] if accepts(*byte) => (byte, rest),
                _ => return text,
            };
            text.push(*byte);
            self.rest = rest;
        }
    }
}

fn is_in_word(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'.' | 0x80..)
}

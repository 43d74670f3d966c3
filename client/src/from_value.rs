//! Converts replies to Rust types.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::{BuildHasher, Hash};

use bytes::Bytes;

use crate::{Error, Value};

/// A type that a reply can be converted to.
///
/// | Type | Reply |
/// |-|-|
/// | `String`, `Vec<u8>`, `Bytes` | a string; a `String` has to be UTF-8 |
/// | integers, `f64`, `f32` | a number, or a string of one |
/// | `bool` | 1 or 0, or whether something was done (`SET k v NX`) |
/// | `Option<T>` | null, or `T` |
/// | `Vec<T>`, sets | a list |
/// | maps, `Vec<(K, V)>` | pairs, in any form that the protocol has for them |
/// | tuples | a list of this length |
/// | `Option<Vec<(String, Vec<(String, HashMap<String, String>)>)>>` | XREAD, XREADGROUP: streams, entry ids, fields |
/// | `Result<T, Error>` | in a list: an element that may be an error |
/// | [`Value`] | anything, as it came |
/// | `()` | anything but an error |
///
/// Other replies are [`Error::Invalid`]. The command has taken effect then.
///
/// ```
/// use std::collections::HashMap;
///
/// use larder_client::Value;
///
/// let reply = Value::Array(vec![Value::Bulk("visits".into()), Value::Integer(7)]);
/// assert_eq!(reply.clone().to::<(String, i64)>()?, ("visits".to_owned(), 7));
/// assert_eq!(reply.to::<HashMap<String, u32>>()?["visits"], 7);
/// assert!(Value::Null.to::<String>().is_err());
/// assert_eq!(Value::Null.to::<Option<String>>()?, None);
/// # Ok::<(), larder_client::Error>(())
/// ```
#[diagnostic::on_unimplemented(message = "no reply can be read as `{Self}`")]
pub trait FromValue: Sized {
    /// Converts a reply.
    ///
    /// # Errors
    /// If the reply has another type, or is an error.
    fn from_value(value: Value) -> Result<Self, Error>;

    /// Converts a reply to a list of this type. Only bytes and tuples override this.
    #[doc(hidden)]
    fn list(value: Value) -> Result<Vec<Self>, Error> {
        elements(value)?.into_iter().map(Self::from_value).collect()
    }
}

impl Value {
    /// Converts the reply to `T`.
    ///
    /// # Errors
    /// If it has another type, or is an error.
    pub fn to<T: FromValue>(self) -> Result<T, Error> {
        T::from_value(self)
    }
}

/// The error for a reply of another type than `wanted`.
fn other(value: &Value, wanted: &str) -> Error {
    let found = match value {
        Value::Error(text) => return Error::from_reply(text),
        Value::Null => "null, which an Option takes",
        Value::Integer(_) => "an integer",
        Value::Double(_) => "a floating-point number",
        Value::Boolean(_) => "a boolean",
        Value::Array(_) | Value::Set(_) | Value::Push(_) => "a list",
        Value::Map(_) => "a map",
        _ => "another string",
    };
    Error::Invalid(format!("the reply is not {wanted}, but {found}"))
}

fn elements(value: Value) -> Result<Vec<Value>, Error> {
    match value {
        Value::Array(elements) | Value::Set(elements) | Value::Push(elements) => Ok(elements),
        Value::Map(pairs) => Ok(pairs.into_iter().map(|(key, value)| Value::Array(vec![key, value])).collect()),
        Value::Attributed { value, .. } => elements(*value),
        value => Err(other(&value, "a list")),
    }
}

impl FromValue for Value {
    fn from_value(value: Value) -> Result<Self, Error> {
        Ok(value)
    }
}

impl FromValue for () {
    fn from_value(value: Value) -> Result<Self, Error> {
        match value.into_result()? {
            // Otherwise errors inside the reply to EXEC would go unnoticed.
            Value::Array(elements) => elements.into_iter().try_for_each(|element| element.into_result().map(drop)),
            _ => Ok(()),
        }
    }
}

impl<T: FromValue> FromValue for Result<T, Error> {
    fn from_value(value: Value) -> Result<Self, Error> {
        Ok(value.into_result().and_then(T::from_value))
    }
}

impl<T: FromValue> FromValue for Option<T> {
    fn from_value(value: Value) -> Result<Self, Error> {
        if value.is_null() { Ok(None) } else { T::from_value(value).map(Some) }
    }
}

impl FromValue for Bytes {
    fn from_value(value: Value) -> Result<Self, Error> {
        match value {
            Value::Bulk(text) | Value::Simple(text) => Ok(text),
            Value::Integer(number) => Ok(number.to_string().into()),
            Value::Double(number) => Ok(number.to_string().into()),
            value => value.as_bytes().cloned().ok_or_else(|| other(&value, "a string")),
        }
    }
}

impl FromValue for String {
    fn from_value(value: Value) -> Result<Self, Error> {
        let bytes = Bytes::from_value(value)?;
        let text = std::str::from_utf8(&bytes).map_err(|_| Error::Invalid("the reply is not UTF-8".into()))?;
        Ok(text.to_owned())
    }
}

impl FromValue for bool {
    fn from_value(value: Value) -> Result<Self, Error> {
        match &value {
            Value::Boolean(value) => Ok(*value),
            Value::Null => Ok(false),
            value if value.is_ok() => Ok(true),
            value => match value.as_i64() {
                Some(0) => Ok(false),
                Some(1) => Ok(true),
                _ => Err(other(value, "a boolean")),
            },
        }
    }
}

impl FromValue for u8 {
    fn from_value(value: Value) -> Result<Self, Error> {
        let number = value.as_i64().and_then(|number| number.try_into().ok());
        number.ok_or_else(|| other(&value, "an integer of 8 bits"))
    }

    fn list(value: Value) -> Result<Vec<Self>, Error> {
        Bytes::from_value(value).map(|bytes| bytes.to_vec())
    }
}

macro_rules! numbers {
    ($($number:ty)*) => {$(
        impl FromValue for $number {
            fn from_value(value: Value) -> Result<Self, Error> {
                let number = match &value {
                    Value::Integer(number) => Self::try_from(*number).ok(),
                    Value::Boolean(value) => Some(Self::from(*value)),
                    value => value.as_str().and_then(|text| text.parse().ok()),
                };
                number.ok_or_else(|| other(&value, concat!("a number that fits into ", stringify!($number))))
            }
        }
    )*};
}
numbers!(i8 i16 i32 i64 i128 isize u16 u32 u64 u128 usize);

impl FromValue for f64 {
    fn from_value(value: Value) -> Result<Self, Error> {
        value.as_f64().ok_or_else(|| other(&value, "a number"))
    }
}

impl FromValue for f32 {
    fn from_value(value: Value) -> Result<Self, Error> {
        f64::from_value(value).map(|number| number as Self)
    }
}

impl<T: FromValue> FromValue for Vec<T> {
    fn from_value(value: Value) -> Result<Self, Error> {
        T::list(value)
    }
}

macro_rules! sets {
    ($([$($generics:tt)*] $set:ty, $item:ty;)*) => {$(
        impl<$($generics)*> FromValue for $set {
            fn from_value(value: Value) -> Result<Self, Error> {
                Ok(<$item>::list(value)?.into_iter().collect())
            }
        }
    )*};
}
sets! {
    [T: FromValue + Eq + Hash, S: BuildHasher + Default] HashSet<T, S>, T;
    [K: FromValue + Eq + Hash, V: FromValue, S: BuildHasher + Default] HashMap<K, V, S>, (K, V);
    [K: FromValue + Ord, V: FromValue] BTreeMap<K, V>, (K, V);
}

macro_rules! tuples {
    ($($length:literal: $($name:ident)*;)*) => {$(
        impl<$($name: FromValue),*> FromValue for ($($name,)*) {
            fn from_value(value: Value) -> Result<Self, Error> {
                let elements = elements(value)?;
                let count = elements.len();
                if count != $length {
                    return Err(Error::Invalid(format!("the reply is a list of {count}, not {}", $length)));
                }
                let mut elements = elements.into_iter();
                Ok(($($name::from_value(elements.next().unwrap_or(Value::Null))?,)*))
            }

            /// Without RESP3, and in some replies with it, the elements of all tuples come in one list.
            fn list(value: Value) -> Result<Vec<Self>, Error> {
                let elements = elements(value)?;
                if elements.iter().any(|element| element.as_slice().is_some()) || !elements.len().is_multiple_of($length)
                {
                    return elements.into_iter().map(Self::from_value).collect();
                }
                let mut elements = elements.into_iter();
                let mut tuples = Vec::with_capacity(elements.len() / $length);
                while elements.len() > 0 {
                    tuples.push(Self::from_value(Value::Array(elements.by_ref().take($length).collect()))?);
                }
                Ok(tuples)
            }
        }
    )*};
}
tuples! {
    1: A;
    2: A B;
    3: A B C;
    4: A B C D;
    5: A B C D E;
    6: A B C D E F;
    7: A B C D E F G;
    8: A B C D E F G H;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bulk(text: &'static str) -> Value {
        Value::Bulk(Bytes::from_static(text.as_bytes()))
    }

    fn list(elements: impl IntoIterator<Item = Value>) -> Value {
        Value::Array(elements.into_iter().collect())
    }

    #[test]
    fn single_values_are_read() {
        assert_eq!(bulk("ab").to::<Vec<u8>>().unwrap(), b"ab");
        assert_eq!(bulk("-12").to::<i32>().unwrap(), -12);
        assert_eq!(Value::Integer(300).to::<String>().unwrap(), "300");
        assert!(Value::Integer(300).to::<u8>().is_err());
        assert!(Value::Integer(-1).to::<usize>().is_err());
        assert_eq!(bulk("1.5").to::<f64>().unwrap(), 1.5);
        assert_eq!(Value::Double(f64::INFINITY).to::<f64>().unwrap(), f64::INFINITY);
        assert!(bulk("\u{e4}").to::<String>().is_ok());
        assert!(Value::Bulk(Bytes::from_static(b"\xff")).to::<String>().is_err());
        for (value, expected) in [(Value::Integer(1), true), (Value::Null, false), (Value::Simple("OK".into()), true)] {
            assert_eq!(value.to::<bool>().unwrap(), expected);
        }
        assert!(bulk("x").to::<bool>().is_err());
    }

    #[test]
    fn pairs_are_read_in_every_form() {
        let flat = list([bulk("a"), bulk("1"), bulk("b"), bulk("2")]);
        let nested = list([list([bulk("a"), bulk("1")]), list([bulk("b"), Value::Double(2.0)])]);
        let map = Value::Map(vec![(bulk("a"), Value::Integer(1)), (bulk("b"), Value::Integer(2))]);
        for value in [flat, nested, map] {
            let expected = vec![("a".to_owned(), 1.0), ("b".to_owned(), 2.0)];
            assert_eq!(value.clone().to::<Vec<(String, f64)>>().unwrap(), expected);
            assert_eq!(value.to::<BTreeMap<String, f64>>().unwrap(), expected.into_iter().collect());
        }
        assert!(list([bulk("a")]).to::<HashMap<String, String>>().is_err());
        assert!(list([bulk("a")]).to::<(String, String)>().is_err());
    }

    #[test]
    fn errors_in_lists_stay_errors() {
        let value = || list([Value::Integer(1), Value::Error("WRONGTYPE no".into())]);
        assert_eq!(value().to::<(i64, i64)>().unwrap_err().prefix(), Some("WRONGTYPE"));
        let each = value().to::<Vec<Result<i64, Error>>>().unwrap();
        assert_eq!(each[1].as_ref().unwrap_err().prefix(), Some("WRONGTYPE"));
        assert!(value().to::<()>().is_err());
    }
}

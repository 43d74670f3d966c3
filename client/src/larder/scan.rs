//! Iterates over keys with SCAN.

use std::marker::PhantomData;
use std::vec;

use super::Larder;
use crate::{Error, FromValue, Value};

/// The COUNT argument of each SCAN call.
const COUNT: u32 = 1000;

/// The keys that match a pattern, made by [`Larder::scan`].
#[derive(Debug)]
pub struct Scan<T> {
    larder: Larder,
    pattern: String,
    /// The next cursor; `None` at the end.
    cursor: Option<String>,
    found: vec::IntoIter<Value>,
    kind: PhantomData<fn() -> T>,
}

impl Larder {
    /// Iterates over all keys that match `pattern`, on all nodes.
    ///
    /// A key that exists throughout the scan is returned at least once, and possibly more often. A key that is created
    /// or deleted meanwhile may be missed.
    ///
    /// ```no_run
    /// # async fn example(cache: larder_client::Larder) -> Result<(), larder_client::Error> {
    /// let mut keys = cache.scan::<String>("session:*");
    /// while let Some(key) = keys.next().await? {
    ///     println!("{key}");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn scan<T: FromValue>(&self, pattern: &str) -> Scan<T> {
        Scan {
            larder: self.clone(),
            pattern: pattern.to_owned(),
            cursor: Some("0".into()),
            found: Vec::new().into_iter(),
            kind: PhantomData,
        }
    }
}

impl<T: FromValue> Scan<T> {
    /// The next key; `None` after the last one.
    ///
    /// # Errors
    /// As for [`Larder::call`]. The next call resumes at the same position.
    pub async fn next(&mut self) -> Result<Option<T>, Error> {
        loop {
            if let Some(key) = self.found.next() {
                return key.to().map(Some);
            }
            let Some(cursor) = &self.cursor else { return Ok(None) };
            let command = ("SCAN", cursor, "MATCH", &self.pattern, "COUNT", COUNT);
            let (cursor, found): (String, Vec<Value>) = self.larder.call(command).await?;
            self.cursor = (cursor != "0").then_some(cursor);
            self.found = found.into_iter();
        }
    }
}

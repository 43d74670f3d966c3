//! An ACL user: its passwords and permissions.

use super::RuleError;
use super::selector::{Call, Refused, Selector};
use larder_base::hex;
use larder_base::ids::UserNo;
pub use larder_base::users::DEFAULT;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

/// A user, as ACL SETUSER makes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct User {
    pub name: Vec<u8>,
    pub no: UserNo,
    /// Whether it may log in.
    pub is_on: bool,
    /// Whether any password will do.
    pub needs_no_password: bool,
    sanitizes: bool,
    /// SHA-256 of each password in hexadecimal digits.
    passwords: Vec<String>,
    /// The root selector, followed by those that grant additional permissions.
    selectors: Vec<Selector>,
}

/// SHA-256 in hexadecimal digits.
pub fn digest(password: &[u8]) -> String {
    hex::encode(&Sha256::digest(password))
}

impl User {
    /// A disabled user without permissions.
    pub fn new(name: Vec<u8>, no: UserNo) -> Self {
        Self {
            name,
            no,
            is_on: false,
            needs_no_password: false,
            sanitizes: true,
            passwords: Vec::new(),
            selectors: vec![Selector::nothing()],
        }
    }

    /// The initial `default` user, which has all permissions. `password` is a digest.
    pub fn first(password: Option<&str>) -> Self {
        Self {
            is_on: true,
            needs_no_password: password.is_none(),
            passwords: password.into_iter().map(str::to_owned).collect(),
            selectors: vec![Selector::everything()],
            ..Self::new(DEFAULT.to_vec(), UserNo::default())
        }
    }

    /// Whether it may do everything.
    pub fn is_unlimited(&self) -> bool {
        self.selectors.iter().any(Selector::is_everything)
    }

    /// Whether it may log in with this password.
    pub fn accepts(&self, password: &[u8]) -> bool {
        let given = digest(password);
        let is_known =
            self.passwords.iter().fold(false, |known, one| known | bool::from(one.as_bytes().ct_eq(given.as_bytes())));
        self.is_on && (self.needs_no_password || is_known)
    }

    /// Checks the permissions for a command.
    ///
    /// # Errors
    /// The missing permission, if no selector allows the command.
    pub fn check(&self, call: &Call<'_>) -> Result<(), Refused> {
        let mut refused = Refused::Command;
        for selector in &self.selectors {
            match selector.check(call) {
                Ok(()) => return Ok(()),
                Err(why) => refused = refused.max(why),
            }
        }
        Err(refused)
    }

    /// Whether some of its permissions depend on the database.
    pub fn is_bound_to_databases(&self) -> bool {
        self.selectors.iter().any(|selector| selector.databases().is_some())
    }

    /// Whether it may read all keys that begin with `prefix`.
    pub fn reads_prefix(&self, prefix: &[u8]) -> bool {
        self.selectors.iter().any(|selector| selector.reads_prefix(prefix))
    }

    /// Whether one selector allows the command, and lets it read all keys under `prefixes`, or also write them.
    pub fn allows_prefixes(&self, call: &Call<'_>, prefixes: &[Vec<u8>], writes: bool) -> bool {
        self.selectors.iter().any(|selector| selector.allows_prefixes(call, prefixes, writes))
    }

    /// Whether it may read a key.
    pub fn reads_key(&self, database: u16, key: &[u8]) -> bool {
        self.selectors.iter().any(|selector| selector.reads_key(database, key))
    }

    /// Whether it may keep these subscriptions.
    pub fn allows_subscriptions(&self, channels: &[bytes::Bytes], patterns: &[bytes::Bytes]) -> bool {
        self.selectors.iter().any(|selector| selector.allows_subscriptions(channels, patterns))
    }

    /// Applies a rule of ACL SETUSER. `channels`: whether a user that is reset may use all channels.
    ///
    /// # Errors
    /// If the rule is invalid. The user is then unchanged.
    pub fn apply(&mut self, rule: &[u8], channels: bool) -> Result<(), RuleError> {
        match &rule.to_ascii_lowercase()[..] {
            b"on" => self.is_on = true,
            b"off" => self.is_on = false,
            b"sanitize-payload" => self.sanitizes = true,
            b"skip-sanitize-payload" => self.sanitizes = false,
            b"nopass" => (self.needs_no_password, self.passwords) = (true, Vec::new()),
            b"resetpass" => (self.needs_no_password, self.passwords) = (false, Vec::new()),
            b"clearselectors" => self.selectors.truncate(1),
            b"reset" => {
                *self = Self::new(std::mem::take(&mut self.name), self.no);
                if channels {
                    self.selectors[0].apply(b"allchannels")?;
                }
            }
            [b'>', ..] => self.add_password(digest(&rule[1..])),
            [b'<', ..] => self.remove_password(&digest(&rule[1..]))?,
            [sign @ (b'#' | b'!'), ..] => {
                let is_digit = |byte: &u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
                let digest = std::str::from_utf8(&rule[1..]).map_err(|_| RuleError::BadHash)?;
                if digest.len() != 64 || !digest.as_bytes().iter().all(is_digit) {
                    return Err(RuleError::BadHash);
                }
                match sign {
                    b'#' => self.add_password(digest.to_owned()),
                    _ => self.remove_password(digest)?,
                }
            }
            [b'(', .., b')'] => {
                let mut selector = Selector::nothing();
                let words = rule[1..rule.len() - 1].split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
                words.into_iter().try_for_each(|word| selector.apply(word))?;
                self.selectors.push(selector);
            }
            _ => self.selectors[0].apply(rule)?,
        }
        Ok(())
    }

    /// Replaces its passwords by the one with this digest; `None` sets `nopass`.
    pub fn set_password(&mut self, digest: Option<&str>) {
        self.needs_no_password = digest.is_none();
        self.passwords = digest.into_iter().map(str::to_owned).collect();
    }

    pub fn add_password(&mut self, digest: String) {
        self.needs_no_password = false;
        if !self.passwords.contains(&digest) {
            self.passwords.push(digest);
        }
    }

    fn remove_password(&mut self, digest: &str) -> Result<(), RuleError> {
        let at = self.passwords.iter().position(|known| known == digest).ok_or(RuleError::NoSuchPassword)?;
        self.passwords.remove(at);
        Ok(())
    }

    /// What ACL GETUSER calls its flags.
    pub fn flags(&self) -> Vec<&'static str> {
        let mut flags = vec![if self.is_on { "on" } else { "off" }];
        flags.extend(self.needs_no_password.then_some("nopass"));
        flags.push(if self.sanitizes { "sanitize-payload" } else { "skip-sanitize-payload" });
        flags
    }

    pub fn passwords(&self) -> &[String] {
        &self.passwords
    }

    pub fn selectors(&self) -> &[Selector] {
        &self.selectors
    }

    /// All rules that make this user from a new one, as ACL LIST shows them.
    pub fn rules(&self) -> Vec<u8> {
        let mut words: Vec<Vec<u8>> = self.flags().into_iter().map(|flag| flag.as_bytes().to_vec()).collect();
        words.extend(self.passwords.iter().map(|digest| format!("#{digest}").into_bytes()));
        words.push(self.selectors[0].rules());
        words.extend(self.selectors[1..].iter().map(|selector| [b"(", &selector.rules()[..], b")"].concat()));
        words.join(&b' ')
    }
}

/// Joins the words of a selector, which stand between brackets.
///
/// # Errors
/// The start of a selector whose bracket is not closed.
pub fn join_selectors<'a>(words: impl Iterator<Item = &'a [u8]>) -> Result<Vec<Vec<u8>>, Vec<u8>> {
    let (mut rules, mut open): (Vec<Vec<u8>>, Option<Vec<u8>>) = (Vec::new(), None);
    for word in words {
        let rule = match open.take() {
            Some(begun) => [&begun[..], b" ", word].concat(),
            None => word.to_vec(),
        };
        match rule.starts_with(b"(") && !rule.ends_with(b")") {
            true => open = Some(rule),
            false => rules.push(rule),
        }
    }
    open.map_or(Ok(rules), Err)
}

//! Per-database memory quotas and eviction policies: the setting `maxmemory-databases`.

use super::table::POLICIES;
use super::value::parse_bytes;
use larder_base::ids::DatabaseNo;

/// The rule for one database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DatabaseLimit {
    pub database: DatabaseNo,
    /// Memory limit for its items on this node; 0: no quota.
    pub bytes: u64,
    /// One of [`POLICIES`].
    pub policy: &'static str,
}

/// Reads `1 512mb noeviction 2 0 volatile-lru`.
///
/// # Errors
/// Returns the reason if the text is invalid.
pub fn parse(text: &str) -> Result<Vec<DatabaseLimit>, String> {
    let words: Vec<&str> = text.split_whitespace().collect();
    if !words.len().is_multiple_of(3) {
        return Err(
            "expected a database number, a limit and a policy for each database, such as 1 512mb noeviction".into()
        );
    }
    let mut limits: Vec<DatabaseLimit> = Vec::with_capacity(words.len() / 3);
    for group in words.chunks(3) {
        let database =
            group[0].parse().map(DatabaseNo).map_err(|_| format!("'{}' is not a database number", group[0]))?;
        let bytes = parse_bytes(group[1]).filter(|bytes| i64::try_from(*bytes).is_ok());
        let bytes = bytes.ok_or_else(|| format!("'{}' is not a memory value", group[1]))?;
        let policy = POLICIES.iter().find(|policy| policy.eq_ignore_ascii_case(group[2]));
        let policy = policy.ok_or_else(|| format!("'{}' is not one of {}", group[2], POLICIES.join(", ")))?;
        if limits.iter().any(|limit| limit.database == database) {
            return Err(format!("database {} is listed twice", database.0));
        }
        limits.push(DatabaseLimit { database, bytes, policy });
    }
    limits.sort_by_key(|limit| limit.database);
    Ok(limits)
}

/// The text as CONFIG GET shows it.
pub(super) fn format(limits: &[DatabaseLimit]) -> String {
    let groups = limits.iter().map(|limit| format!("{} {} {}", limit.database.0, limit.bytes, limit.policy));
    groups.collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_database_has_a_limit_and_a_policy() {
        assert_eq!(parse(""), Ok(Vec::new()));
        let limits = parse("2 0 Volatile-LRU  1 1kb noeviction").unwrap();
        assert_eq!(limits[0], DatabaseLimit { database: DatabaseNo(1), bytes: 1024, policy: "noeviction" });
        assert_eq!(format(&limits), "1 1024 noeviction 2 0 volatile-lru");
        for (wrong, reason) in [
            ("1", "expected"),
            ("1 5mb", "expected"),
            ("-1 5mb noeviction", "'-1' is not a database"),
            ("1 much noeviction", "'much' is not a memory"),
            ("1 1 lru", "'lru' is not one of"),
            ("1 1 noeviction 1 2 noeviction", "database 1 is listed twice"),
        ] {
            assert!(parse(wrong).unwrap_err().contains(reason), "{wrong}");
        }
    }
}

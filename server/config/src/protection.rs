//! The value of `maxmemory-protect`: keys, prefixes and presets, separated by spaces.

use super::protection_presets::PRESETS;
use larder_base::layout::Pattern;

pub const SETTING: &str = "maxmemory-protect";
/// Stands for all presets of job queues.
pub const QUEUES: &str = "@queues";
/// The presets that the default policy and memcached's `flush_all` spare.
pub const SPARED: &str = "@queues @langgraph";
const RULES_MAX: usize = 256;

/// The patterns, each with the name of its rule: its preset, or else its own text.
///
/// # Errors
/// With the reason, which names the word that is wrong.
pub fn parse(text: &str) -> Result<Vec<(&str, Pattern)>, String> {
    let mut words: Vec<&str> = text.split_whitespace().take(RULES_MAX + 1).collect();
    if words.len() > RULES_MAX {
        return Err(format!("at most {RULES_MAX} patterns are allowed"));
    }
    words.sort_unstable();
    words.dedup();
    let mut rules = Vec::new();
    for word in words {
        let refusal = |why: String| format!("'{}': {why}", word.chars().take(64).collect::<String>().escape_debug());
        for (name, pattern) in expand(word).map_err(refusal)? {
            rules.push((name, Pattern::parse_for_keys(pattern.as_bytes()).map_err(refusal)?));
        }
    }
    Ok(rules)
}

/// The valid words of a value that probably protect less than was meant, each with the likely intent.
pub fn likely_mistakes(text: &str) -> Vec<(&str, String)> {
    const SEPARATORS: [char; 5] = [':', '_', '-', '/', '}'];
    let intent = |word: &str| {
        let preset = format!("@{}", word.to_ascii_lowercase());
        let plain = word.strip_prefix('^').unwrap_or(word);
        let plain = plain.strip_suffix('$').unwrap_or(plain);
        match plain.strip_suffix(".*").filter(|prefix| prefix.ends_with(SEPARATORS) || plain != word) {
            Some(prefix) => Some(format!("{prefix}*")),
            None if plain.ends_with(':') => Some(format!("{plain}*")),
            None if plain != word => Some(plain.to_owned()),
            None => expand(&preset).is_ok().then_some(preset),
        }
    };
    let is_listed = |intent: &str| text.split_whitespace().any(|word| word.eq_ignore_ascii_case(intent));
    let mistakes = text.split_whitespace().filter_map(|word| Some((word, intent(word)?)));
    mistakes.filter(|(_, intent)| !intent.is_empty() && !is_listed(intent)).collect()
}

/// The warning about one of the [`likely_mistakes`].
pub fn describe_mistake(word: &str, intent: &str) -> String {
    let effect = match word.strip_suffix('*') {
        Some(prefix) => format!("the keys that begin with '{prefix}'"),
        None => "the key of that name".to_owned(),
    };
    format!("'{word}' in {SETTING} protects only {effect}: did you mean '{intent}'?")
}

/// The word that [`parse`] reads as this pattern. It is safe between single quotes.
pub fn format(pattern: &Pattern) -> String {
    let escape = |text: String, special: char| text.replace(special, &format!(r"\x{:02x}", special as u8));
    ['@', '#', ',', '"', '\''].into_iter().fold(pattern.to_string(), escape)
}

fn expand(word: &str) -> Result<Vec<(&str, &str)>, String> {
    // As a key, such a word would be accepted and protect nothing.
    if word.contains(',') || word.starts_with(['"', '\'']) {
        return Err(r"separate patterns by spaces, without quotes; write a comma or quote in a key as \xHH".into());
    }
    if word.starts_with('#') {
        return Err(r"put a comment on a line of its own; write the first # of a key as \x23".into());
    }
    if !word.starts_with('@') {
        return Ok(vec![(word, word)]);
    }
    let is_queues = word.eq_ignore_ascii_case(QUEUES);
    let presets =
        PRESETS.iter().filter(|(name, _)| word.eq_ignore_ascii_case(name) || is_queues && *name != "@langgraph");
    let patterns: Vec<_> = presets.flat_map(|(name, patterns)| patterns.iter().map(|it| (*name, *it))).collect();
    if patterns.is_empty() {
        let names: Vec<&str> = PRESETS.iter().map(|(name, _)| *name).collect();
        return Err(format!(r"the presets are {QUEUES}, {}; write the first @ of a key as \x40", names.join(", ")));
    }
    Ok(patterns)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn presets_expand_and_patterns_apply_to_whole_keys() {
        let rules = parse(" @Queues\t{a}:*  b\\x20c ").unwrap();
        let rule_of = |key: &str| rules.iter().find(|(_, it)| it.matches(key.as_bytes())).map(|(name, _)| *name);
        assert_eq!(["rq:job:1", "{a}:1", "b c", "a"].map(rule_of), [Some("@rq"), Some("{a}:*"), Some(r"b\x20c"), None]);
        assert!(rules.iter().all(|(name, _)| *name != "@langgraph") && !parse("@langgraph").unwrap().is_empty());
        assert_eq!(parse(""), Ok(Vec::new()));
    }

    #[test]
    fn likely_mistakes_name_the_intent() {
        for (word, intent) in [
            ("queues", "@queues"),
            ("RQ", "@rq"),
            ("session:.*", "session:*"),
            ("^a.*", "a*"),
            ("session:", "session:*"),
        ] {
            assert!(parse(word).is_ok());
            assert_eq!(likely_mistakes(&format!("ok {word}")), [(word, intent.to_owned())]);
        }
        assert_eq!(likely_mistakes(r"app.* session:* celery @celery \x71ueues session:\x2e*"), []);
    }

    #[test]
    fn mistakes_are_refused_by_name() {
        for word in ["@queue", "a*b", "a?", "[ab]*", "*", "a,b", "#", "@rq,@celery"] {
            assert!(parse(&format!("ok {word}")).unwrap_err().starts_with(&format!("'{word}': ")), "{word}");
        }
        assert!(parse(&"k ".repeat(256)).is_ok() && parse(&"k ".repeat(257)).is_err());
        assert!(parse(&"k".repeat(200)).is_ok() && parse(&"k".repeat(201)).is_err());
    }
}

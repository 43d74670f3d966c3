//! `maxmemory` as a percentage of the node's memory. The percentage is what is stored and rewritten. Readers, CONFIG
//! GET among them, get bytes, because Redis's tools expect a number there.

use super::live::Live;
use super::store::Settings;
use crate::setting;
use std::sync::atomic::Ordering;

fn percent(value: &str) -> Option<u64> {
    value.strip_suffix('%')?.parse().ok()
}

/// A value of `maxmemory` in bytes.
pub(super) fn in_bytes(live: &Live, value: String) -> String {
    percent(&value).map_or(value, |percent| (live.machine_bytes().saturating_mul(percent) / 100).to_string())
}

/// Refuses a percentage of an unknown amount.
pub(super) fn check(live: &Live, value: &str) -> Result<(), String> {
    if percent(value).is_some() && live.machine_bytes() == 0 {
        return Err("the memory of this machine is unknown, so give the limit in bytes".into());
    }
    Ok(())
}

impl Settings {
    /// The percentage, if `maxmemory` was given as one.
    pub fn maxmemory_percent(&self) -> Option<u64> {
        percent(self.values.read()[setting!("maxmemory").index()].as_deref()?)
    }

    /// Records the memory of the machine or container. Returns whether that has changed `maxmemory`.
    pub fn set_machine_bytes(&self, bytes: u64) -> bool {
        let is_changed = self.live().machine_bytes.swap(bytes, Ordering::Relaxed) != bytes;
        if is_changed {
            self.refresh();
        }
        is_changed && self.maxmemory_percent().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_percentage_follows_the_memory_and_is_rewritten_as_such() {
        let settings = Settings::from_text("maxmemory 75%\n").unwrap();
        let set = |value: &str| settings.set(&[("maxmemory".into(), value.into())]).map_err(|error| error.to_string());
        assert!(set("50%").unwrap_err().contains("unknown"));
        assert!(settings.set_machine_bytes(1000) && !settings.set_machine_bytes(1000));
        assert_eq!((settings.live().maxmemory(), settings.live().policy()), (750, "allkeys-lru"));
        set("50%").unwrap();
        assert!(settings.set_machine_bytes(4000));
        assert_eq!(settings.get(setting!("maxmemory")), "2000");
        assert_eq!(settings.to_text("maxmemory 1gb\n").unwrap(), "maxmemory 50%\n");
        assert_eq!(settings.to_text("maxmemory = 1\n").unwrap(), "maxmemory = \"50%\"\n");
        for wrong in ["101%", "-5%", "7.5%", "%"] {
            assert!(set(wrong).unwrap_err().contains("percent"), "{wrong}");
        }
        set("1kb").unwrap();
        assert!(!settings.set_machine_bytes(8000));
        assert_eq!((settings.live().maxmemory(), settings.maxmemory_percent()), (1024, None));
    }
}

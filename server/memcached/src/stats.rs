//! `stats`, from the fields of INFO and the port's counters. A figure that Larder does not have is left out.

use crate::counters::{Counts, NAMES};
use crate::{Limits, VERSION};

pub(crate) const COMMAND: &[&[u8]] = &[b"INFO"];

/// memcached's name, and that in INFO.
const GENERAL: &[(&str, &str)] = &[
    ("pid", "process_id"),
    ("uptime", "uptime_in_seconds"),
    ("larder_version", "larder_version"),
    ("pointer_size", "arch_bits"),
    ("rusage_user", "used_cpu_user"),
    ("rusage_system", "used_cpu_sys"),
    ("max_connections", "maxclients"),
    ("curr_connections", "connected_clients"),
    ("total_connections", "total_connections_received"),
    ("rejected_connections", "rejected_connections"),
    ("bytes_read", "total_net_input_bytes"),
    ("bytes_written", "total_net_output_bytes"),
    ("limit_maxbytes", "maxmemory"),
    ("bytes", "used_memory"),
    ("evictions", "evicted_keys"),
    ("reclaimed", "expired_keys"),
];
const SETTINGS: &[(&str, &str)] = &[("maxbytes", "maxmemory"), ("maxconns", "maxclients")];

#[derive(Debug, Clone, Copy)]
pub(crate) enum Group {
    General,
    Settings {
        item_bytes_max: usize,
    },
    /// About slab classes, of which there are none.
    Empty,
}

impl Group {
    pub fn named(name: &[u8], limits: Limits) -> Option<Self> {
        match name {
            b"" => Some(Self::General),
            b"settings" => Some(Self::Settings { item_bytes_max: limits.item_bytes_max }),
            b"items" | b"slabs" | b"sizes" => Some(Self::Empty),
            _ => None,
        }
    }

    /// Passes each name and value to `write`.
    pub fn each(self, info: &[u8], totals: &Counts, mut write: impl FnMut(&str, &str)) {
        let info = String::from_utf8_lossy(info);
        let field = |name: &str| info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        // The first number of a field such as `keys=3,expires=1`.
        let count =
            |name: &str| field(name).and_then(|it| it.split(['=', ',']).nth(1)?.parse::<u64>().ok()).unwrap_or(0);
        let renamed = match self {
            Self::General => GENERAL,
            Self::Settings { .. } => SETTINGS,
            Self::Empty => &[],
        };
        renamed.iter().filter_map(|(name, own)| Some((name, field(own)?))).for_each(|(name, value)| write(name, value));
        match self {
            Self::General => {
                let microseconds = field("server_time_usec").and_then(|digits| digits.parse::<u64>().ok());
                microseconds.into_iter().for_each(|time| write("time", &(time / 1_000_000).to_string()));
                write("version", VERSION);
                write("curr_items", &count("db0").to_string());
                NAMES.iter().zip(totals).for_each(|(name, total)| write(name, &total.to_string()));
            }
            Self::Settings { item_bytes_max } => {
                write("item_size_max", &item_bytes_max.to_string());
                write("evictions", if field("maxmemory_policy") == Some("noeviction") { "off" } else { "on" });
                write("cas_enabled", "yes");
            }
            Self::Empty => {}
        }
    }
}

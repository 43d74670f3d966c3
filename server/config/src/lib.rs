//! The settings of a node: each is one row of [`SETTINGS`], from which the flags of `larder serve`, the keys of the
//! configuration file, and CONFIG GET, SET and REWRITE derive.
//!
//! Order of precedence: CONFIG SET, then flags, then the file, then the default. For a cluster-wide setting, the value
//! of the metadata group comes before all of them.

mod cluster_wide;
mod command_line;
pub mod database_limits;
mod defaults;
mod directives;
#[cfg(test)]
mod docs;
mod file;
mod flags;
pub mod key_events;
mod later_words;
mod live;
mod memory_share;
mod networks;
mod password_file;
pub mod protection;
mod protection_presets;
mod redis;
mod redis_file;
mod rotation;
mod save_points;
mod setting;
mod sources;
mod store;
mod table;
mod text_file;
mod value;

pub use cluster_wide::{Values, default_of};
pub use command_line::normalized;
pub use database_limits::DatabaseLimit;
pub use directives::{Rename, UserLine};
pub use file::ConfigFileError;
pub use flags::{INPUT, explicit, serve_flags};
pub use live::{Live, OomCause, OutputLimit, PipelineOrder};
pub use networks::Networks;
pub use rotation::{Rotation, Secret};
pub use save_points::SavePoints;
pub use setting::{Change, Kind, Setting};
pub use store::{SetError, Settings, ValidatedSettings};
pub use table::{CACHE_LRU, POLICIES, SETTINGS, SettingName, find};
pub use text_file::{decode_text, odd_space_hint, read_lines, read_text};
pub use value::{parse_bytes, parse_host_port, parse_node_address};

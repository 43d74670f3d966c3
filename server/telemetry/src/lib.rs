//! Observability of a node: logs, counters, and the HTTP port.

mod durations;
mod example;
mod failed_accept;
mod http;
mod keys;
mod logs;
pub mod operations;
mod several_slots;
mod stats;
mod timing;
mod traffic;
mod transactions;
mod warning_limiter;

pub use durations::Durations;
pub use example::{Example, LatestExample};
pub use failed_accept::after_failed_accept;
pub use http::{
    BodySender, ClaimedConnection, ClusterPage, CommandRequest, ConnectionHandle, HttpConnection, HttpRequest,
    HttpResponse, Probe, Refusal, RequestBody, ResponseBody, SpareCapacity, Transport, Viewer, bearer_token,
    decode_base64, is_local_request, serve_http,
};
pub use keys::{
    BigKey, BigSlot, CommandSampler, HotKey, KeyName, KeyReport, KeyUse, PrefixStats, ScannedItem, SizeScan,
};
pub use logs::{init_logs, set_level};
pub use several_slots::{SeveralSlots, SeveralSlotsReport};
pub use stats::{CommandCounters, LAZYFREED_OBJECTS, Rates, Stats, VOID_TOKENS};
pub use timing::{Histogram, Spikes, Timing};
pub use traffic::Traffic;
pub use transactions::{MostExpensive, TransactionCost, TransactionReport};
pub use warning_limiter::WarningLimiter;

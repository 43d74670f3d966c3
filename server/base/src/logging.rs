//! The server's debug messages, and user data in its log.
//!
//! The program compiles out everything that `tracing` logs below the info level. No `loglevel` shows such messages of
//! libraries, and openraft's would be a large part of the build. So the server logs its own with
//! [`debug!`](crate::debug), which only the filter at run time decides on.

use std::fmt::Display;
use std::sync::atomic::{AtomicBool, Ordering};

#[doc(hidden)]
pub use tracing;

static HIDES_USER_DATA: AtomicBool = AtomicBool::new(false);

/// Applies `hide-user-data-from-log`.
pub fn hide_user_data(hides: bool) {
    HIDES_USER_DATA.store(hides, Ordering::Relaxed);
}

/// A text that may quote keys or values, as the log may show it.
pub fn user_data(text: impl Display) -> String {
    if HIDES_USER_DATA.load(Ordering::Relaxed) { "*redacted*".to_owned() } else { text.to_string() }
}

/// Logs a message for `loglevel verbose`. It takes the arguments of `larder_base::debug!`.
#[macro_export]
macro_rules! debug {
    ($($fields:tt)+) => {{
        use $crate::logging::tracing::{self, Callsite as _};
        static __CALLSITE: tracing::callsite::DefaultCallsite = tracing::callsite2! {
            name: "event",
            kind: tracing::metadata::Kind::EVENT,
            level: tracing::Level::DEBUG,
            fields: $($fields)+
        };
        if tracing::Level::DEBUG <= tracing::level_filters::LevelFilter::current() {
            let metadata = __CALLSITE.metadata();
            if tracing::dispatcher::get_default(|logger| logger.enabled(metadata)) {
                tracing::Event::dispatch(metadata, &tracing::valueset_all!(metadata.fields(), $($fields)+));
            }
        }
    }};
}

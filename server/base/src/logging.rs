//! The server's debug messages.
//!
//! The program compiles out everything that `tracing` logs below the info level. No `loglevel` shows such messages of
//! libraries, and openraft's would be a large part of the build. So the server logs its own with
//! [`debug!`](crate::debug), which only the filter at run time decides on.

#[doc(hidden)]
pub use tracing;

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

//! Logging to standard error: text on a terminal, and JSON lines otherwise.

use std::io::IsTerminal;

pub use tracing_subscriber::EnvFilter;

/// Installs the global logger. Does nothing if the process already has one.
pub fn init(filter: EnvFilter) {
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr);
    let _ = match std::io::stderr().is_terminal() {
        true => builder.try_init(),
        false => builder.json().flatten_event(true).with_ansi(false).try_init(),
    };
}

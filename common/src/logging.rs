//! Logging to standard error: text on a terminal, and JSON lines otherwise.

use std::io::IsTerminal;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, Registry};

pub use tracing_subscriber::EnvFilter;

/// Installs the global logger. Does nothing if the process already has one.
pub fn init(filter: EnvFilter) {
    let _ = tracing_subscriber::registry().with(layer()).with(filter).try_init();
}

/// Returns the unfiltered layer that writes the log, for a subscriber that has further layers.
pub fn layer() -> Box<dyn Layer<Registry> + Send + Sync> {
    let layer = tracing_subscriber::fmt::layer().with_writer(std::io::stderr).log_internal_errors(true);
    if std::io::stderr().is_terminal() {
        layer.boxed()
    } else {
        layer.json().flatten_event(true).with_ansi(false).boxed()
    }
}

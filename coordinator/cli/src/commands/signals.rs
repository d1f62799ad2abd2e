//! Handles shutdown signals, so that commands can clean up and report what was interrupted.

use crate::output::error::CommandError;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// A listener for SIGINT, SIGTERM and SIGHUP.
pub(crate) struct ShutdownSignals {
    interrupt: Signal,
    terminate: Signal,
    /// `None` if the process was started with SIGHUP ignored, as under `nohup`. Installing a
    /// handler would override that.
    hangup: Option<Signal>,
}

impl ShutdownSignals {
    /// Installs the signal handlers. From then on, these signals no longer terminate the process.
    pub(crate) fn listen() -> Result<Self, CommandError> {
        let listen = |kind| {
            signal(kind).map_err(|error| CommandError::Failed(format!("failed to install a signal handler: {error}")))
        };

        // Without `/proc`, assume that SIGHUP is not ignored.
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let hangup = if ignores_sighup(&status) { None } else { Some(listen(SignalKind::hangup())?) };
        Ok(Self { interrupt: listen(SignalKind::interrupt())?, terminate: listen(SignalKind::terminate())?, hangup })
    }

    /// Waits for the next signal. This method is cancel safe.
    pub(crate) async fn recv(&mut self) {
        let Self { interrupt, terminate, hangup } = self;
        let hangup_received = async {
            match hangup {
                Some(hangup) => hangup.recv().await,
                None => std::future::pending().await,
            }
        };

        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup_received => {}
        }
    }
}

/// Waits for a shutdown signal, and returns an error that names the interrupted `operation`. The
/// signal's default action would terminate the process and leave a partial file.
pub(crate) async fn wait_for_shutdown(operation: &str) -> CommandError {
    match ShutdownSignals::listen() {
        Ok(mut signals) => {
            signals.recv().await;
            CommandError::Interrupted(format!("the {operation} was stopped"))
        }
        Err(error) => error,
    }
}

/// Runs `work` until it completes or the user presses Ctrl-C, which returns
/// [`CommandError::Interrupted`] with `message`.
///
/// Tokio never uninstalls a signal handler, so after the first call Ctrl-C no longer terminates the
/// process. Every later wait must also use this function.
pub(super) async fn cancel_on_ctrl_c<T>(
    work: impl Future<Output = Result<T, CommandError>>,
    message: &str,
) -> Result<T, CommandError> {
    tokio::select! {
        // Poll `work` first. If it handles Ctrl-C itself, its message is more specific.
        biased;
        result = work => result,
        _ = tokio::signal::ctrl_c() => Err(CommandError::Interrupted(message.to_owned())),
    }
}

/// Returns whether a process ignores SIGHUP, given the contents of its `/proc/<pid>/status`.
/// `SigIgn` is a hexadecimal bit mask whose lowest bit is SIGHUP (signal 1).
fn ignores_sighup(status: &str) -> bool {
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    ignored.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).is_some_and(|mask| mask & 1 == 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignored_sighup_is_detected() {
        let status = |ignored: &str| format!("Name:\tatoll\nSigBlk:\t0000000000000001\nSigIgn:\t{ignored}\n");
        assert!(ignores_sighup(&status("0000000000001001")));
        assert!(!ignores_sighup(&status("0000000000001000")));
        assert!(!ignores_sighup(""));
    }
}

//! The signals that mean: stop.

use super::error::CommandError;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Listened for as long as it lives.
pub(crate) struct Signals {
    interrupt: Signal,
    terminate: Signal,
    /// None if we were started to outlive our terminal, as `nohup` does: listening would end that.
    hang_up: Option<Signal>,
}

impl Signals {
    /// From now on they no longer end this process by themselves.
    pub(crate) fn listen() -> Result<Self, CommandError> {
        let listen = |kind| {
            signal(kind).map_err(|error| CommandError::Failed(format!("signals cannot be listened for: {error}")))
        };
        // Where there is no /proc nothing is taken for ignored.
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let hang_up = if ignores_hang_up(&status) { None } else { Some(listen(SignalKind::hangup())?) };
        Ok(Self { interrupt: listen(SignalKind::interrupt())?, terminate: listen(SignalKind::terminate())?, hang_up })
    }

    /// The next one. Cancel-safe.
    pub(crate) async fn next(&mut self) {
        let Self { interrupt, terminate, hang_up } = self;
        let hung_up = async {
            match hang_up {
                Some(hang_up) => hang_up.recv().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hung_up => {}
        }
    }
}

/// Waits for a signal to stop, and says `what` was stopped. By itself it would end the process, and leave half a file.
pub(crate) async fn stopped(what: &str) -> CommandError {
    match Signals::listen() {
        Ok(mut signals) => {
            signals.next().await;
            CommandError::Stopped(format!("the {what} was stopped"))
        }
        Err(error) => error,
    }
}

/// Waits for something; Ctrl-C ends it with `stopped`. After the first such wait Ctrl-C has no other effect, so whatever follows has to
/// be waited for in this way too.
pub(super) async fn unless_stopped<T>(
    work: impl Future<Output = Result<T, CommandError>>,
    stopped: &str,
) -> Result<T, CommandError> {
    tokio::select! {
        // Where the work waits for something in this way itself, it knows better what is left.
        biased;
        ended = work => ended,
        _ = tokio::signal::ctrl_c() => Err(CommandError::Stopped(stopped.to_owned())),
    }
}

/// Whether a process ignores SIGHUP, by its `/proc/…/status`: `SigIgn` is a set in hexadecimal, and SIGHUP, signal 1, its lowest bit.
fn ignores_hang_up(status: &str) -> bool {
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    ignored.and_then(|set| u64::from_str_radix(set.trim(), 16).ok()).is_some_and(|set| set & 1 == 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ignored_hang_up_is_seen() {
        let status = |ignored: &str| format!("Name:\tatoll\nSigBlk:\t0000000000000001\nSigIgn:\t{ignored}\n");
        assert!(ignores_hang_up(&status("0000000000001001")));
        assert!(!ignores_hang_up(&status("0000000000001000")));
        assert!(!ignores_hang_up(""));
    }
}

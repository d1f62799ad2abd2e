//! Values that are loaded from files and can be reloaded at run time, such as certificates.

use atoll_proto::error_chain;
use parking_lot::RwLock;
use std::error::Error;
use std::fmt;
use std::sync::Arc;

/// A value together with the function that loads it. Clones share the value, so a reload affects
/// all of them.
pub struct Reloadable<T, E = crate::TlsError> {
    current: Arc<RwLock<Arc<T>>>,
    load: Arc<dyn Fn() -> Result<T, E> + Send + Sync>,
}

impl<T, E> Reloadable<T, E> {
    /// Calls `load` for the initial value, and stores it for later reloads.
    ///
    /// # Errors
    ///
    /// Returns the error of `load`.
    pub fn new(load: impl Fn() -> Result<T, E> + Send + Sync + 'static) -> Result<Self, E> {
        let initial = load()?;
        Ok(Self { current: Arc::new(RwLock::new(Arc::new(initial))), load: Arc::new(load) })
    }

    /// Returns the most recently loaded value.
    pub fn current(&self) -> Arc<T> {
        Arc::clone(&self.current.read())
    }

    /// Loads the value again.
    ///
    /// # Errors
    ///
    /// Returns the error of the load function. The previous value then stays in use.
    pub fn reload(&self) -> Result<(), E> {
        let reloaded = Arc::new((self.load)()?);
        *self.current.write() = reloaded;
        Ok(())
    }
}

impl<T, E> Clone for Reloadable<T, E> {
    fn clone(&self) -> Self {
        Self { current: Arc::clone(&self.current), load: Arc::clone(&self.load) }
    }
}

impl<T, E> fmt::Debug for Reloadable<T, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Reloadable(…)")
    }
}

/// Logs the result of reloading the files that `setting` refers to.
pub fn log_reload(setting: &str, result: Result<(), impl Error + 'static>) {
    match result {
        Ok(()) => tracing::info!(setting, "reloaded"),
        Err(error) => {
            let error = error_chain(&error);
            tracing::error!(setting, error, "failed to reload: the previous value stays in use");
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::sync::atomic::{AtomicI32, Ordering};

    #[test]
    fn clones_share_reloads_and_keep_the_value_if_a_reload_fails() {
        let source = Arc::new(AtomicI32::new(1));
        let loader_source = Arc::clone(&source);
        let reloadable = Reloadable::new(move || match loader_source.load(Ordering::Relaxed) {
            0 => Err("broken"),
            value => Ok(value),
        });
        let reloadable = reloadable.unwrap();
        let other = reloadable.clone();
        source.store(2, Ordering::Relaxed);
        reloadable.reload().unwrap();
        assert_eq!(*other.current(), 2);
        source.store(0, Ordering::Relaxed);
        assert_eq!(reloadable.reload(), Err("broken"));
        assert_eq!(*other.current(), 2);
    }
}

//! The rules that keep the vectors of a collection comparable: it records their model, and a change of
//! its settings cannot replace that model unnoticed. [`reembed`] replaces it together with the vectors.

pub mod reembed;

use atoll_proto::CollectionSettings;

/// A change of settings that would mix the vectors of 2 models.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the collection's vectors are from the model {stored}, and cannot be compared with those of {requested}; \
     recompute them with `atoll collection reembed`, or force the change (--force, or ?force=true) if the \
     collection is empty or both names mean the same model"
)]
pub struct ModelConflict {
    pub stored: String,
    pub requested: String,
}

/// Returns the model that a collection records when its settings change from `current` to `requested`.
/// `configured` is the model of the requested embedder.
///
/// # Errors
///
/// Unless `force` is set, fails if the result differs from the recorded model, or from the requested one.
pub fn resolve_model(
    current: Option<&CollectionSettings>,
    requested: &CollectionSettings,
    configured: Option<&str>,
    force: bool,
) -> Result<Option<String>, ModelConflict> {
    let recorded = current.and_then(|current| current.model.as_deref());
    let stated = requested.model.as_deref();
    if force {
        return Ok(configured.or(stated).map(str::to_owned));
    }

    // A mismatch with the configuration is a finding, and must not block changes of other settings.
    let keeps_embedder = recorded.is_some() && current.is_some_and(|current| current.embedder == requested.embedder);
    let Some(model) = configured.filter(|_| !keeps_embedder).or(stated).or(recorded) else { return Ok(None) };

    match [recorded, stated].into_iter().flatten().find(|stored| *stored != model) {
        Some(stored) => Err(ModelConflict { stored: stored.to_owned(), requested: model.to_owned() }),
        None => Ok(Some(model.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(embedder: Option<&str>, model: Option<&str>) -> CollectionSettings {
        let embedder = embedder.map(str::to_owned);
        CollectionSettings { embedder, model: model.map(str::to_owned), ..CollectionSettings::memory_entries() }
    }

    #[test]
    fn recorded_model_changes_only_by_force() {
        let (a, b) = (Some("a"), Some("b"));
        // The current and the requested settings, the configured model, and the result without and with force.
        for (current, requested, configured, unforced, forced) in [
            (None, settings(a, None), a, Ok(a), a),
            (None, settings(a, b), a, Err(()), a),
            (None, settings(None, None), None, Ok(None), None),
            (Some(settings(None, None)), settings(a, None), a, Ok(a), a),
            (Some(settings(a, a)), settings(b, None), b, Err(()), b),
            (Some(settings(a, a)), settings(b, a), a, Ok(a), a),
            (Some(settings(a, a)), settings(None, None), None, Ok(a), None),
            (Some(settings(None, a)), settings(b, None), b, Err(()), b),
            (Some(settings(None, a)), settings(None, b), None, Err(()), b),
            (Some(settings(a, a)), settings(a, None), b, Ok(a), b),
        ] {
            let resolve = |force| resolve_model(current.as_ref(), &requested, configured, force).map_err(drop);

            assert_eq!(resolve(false), unforced.map(|model| model.map(str::to_owned)), "{current:?} {requested:?}");
            assert_eq!(resolve(true), Ok(forced.map(str::to_owned)), "{current:?} {requested:?}");
        }
    }
}

//! Export: every entry as a stream, shard after shard, each as of one moment.

use super::Reader;
use crate::error::RequestError;
use crate::targets::{HAND_OVER_WAIT, Place, Target, read_where_it_went};
use crate::workers::export;
use atoll_core::access::{Grant, Touched};
use atoll_core::freshness::SessionToken;
use atoll_proto::entry::Entry;
use atoll_proto::{CollectionName, Namespace};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::Instant;

/// What may wait for the client.
pub(super) const AHEAD: usize = 64;

/// A long read under way.
pub struct Streamed<T> {
    /// What is read, or why it ends early.
    pub items: mpsc::Receiver<Result<T, RequestError>>,
    /// Who reads them. Only one that ended without a panic has read them all.
    pub producer: JoinHandle<()>,
}

impl Reader {
    /// Starts an export. The stream ends with an error if a shard fails: an export is never silently partial.
    pub fn export(
        &self,
        collection: &CollectionName,
        namespace: Option<&Namespace>,
        session: SessionToken,
        grant: &Grant,
    ) -> Result<Streamed<Entry>, RequestError> {
        let target = Target::find(&self.views, collection, grant)?;
        let routes = match namespace {
            Some(namespace) => vec![target.route(namespace)?.clone()],
            None => target.routes(Touched::All)?.to_vec(),
        };
        let (namespace, view) = (namespace.cloned(), target.view.version);
        let (out, items) = mpsc::channel(AHEAD);
        let (views, workers) = (self.views.clone(), self.workers.clone());
        let producer = tokio::spawn(async move {
            let (namespace, session, out) = (namespace.as_ref().map(Namespace::as_str), &session, &out);
            let export = |place: Place| async move {
                place.not_followed(session, view)?;
                export::export(&place.pool, &place.table, namespace, out).await
            };
            for route in routes {
                let place = target.place(&workers, &route);
                // Others may have been read for hours: meanwhile it may have moved, or its group have got another primary.
                let place = place.latest(&views, &workers).unwrap_or(place);
                let exported = export(place.clone()).await;
                // That view may be late too. Where there is no table, or no primary, nothing was sent.
                let until = Instant::now() + HAND_OVER_WAIT;
                let (place, exported) = read_where_it_went(&views, &workers, place, until, export, exported).await;
                let error = match exported {
                    // Tables are found by their names, which a collection that was made anew has too.
                    Ok(Some(_)) => match target.still(&views) {
                        Ok(_) => continue,
                        Err(error) => error,
                    },
                    Ok(None) => RequestError::Deadline,
                    Err(error) => place.read_error(error),
                };
                // Nobody listens any more, or is told why the stream ends.
                let _ = out.send(Err(error)).await;
                return;
            }
        });
        Ok(Streamed { items, producer })
    }
}

//! Session tokens in headers. Whoever sends one gets it back, merged with what the request has written, or was shown in its session. And
//! nobody is told that a collection is not there which a session may have seen elsewhere.

use super::problem::{Answer, ApiError};
use super::state::App;
use super::terms::{timeout, usual_timeout};
use crate::error::RequestError;
use crate::targets::{Target, has_seen};
use atoll_core::access::Grant;
use atoll_core::catalog::Group;
use atoll_core::freshness::SessionToken;
use atoll_proto::key::KeyAccess;
use atoll_proto::problem::{Problem, ProblemCode};
use atoll_proto::{CollectionName, GroupId};
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use axum::response::Response;
use std::time::Duration;
use tokio::time::Instant;

/// For a view with the primaries that a session names. It comes in a moment or, to a coordinator that is cut off, not at all, and other groups'
/// requests wait meanwhile.
const PRIMARY_WAIT: Duration = Duration::from_millis(200);

const SESSION: HeaderName = HeaderName::from_static("x-session-token");

/// The token that was sent; the empty one if none was.
pub(super) fn sent(headers: &HeaderMap) -> Answer<SessionToken> {
    let Some(value) = headers.get(SESSION) else { return Ok(SessionToken::default()) };
    let refused = |detail: String| {
        let detail = format!("X-Session-Token: {detail}; send one as it came, or none");
        ApiError::from(Problem::new(ProblemCode::BadSessionToken, detail))
    };
    let text = value.to_str().map_err(|_| refused("it is not plain text".to_owned()))?;
    text.trim().parse().map_err(|error: atoll_core::freshness::BadToken| refused(error.to_string()))
}

/// The same of a token as it stands in an answer's body.
pub(super) fn tell_text(response: &mut Response, token: Option<&str>) {
    if let Some(Ok(value)) = token.map(HeaderValue::from_str) {
        response.headers_mut().insert(SESSION, value);
    }
}

/// Sends the token along with an answer, unless that has a later one.
pub(super) fn tell(response: &mut Response, token: &SessionToken) {
    if let Some(Ok(value)) = token.text().map(HeaderValue::try_from) {
        response.headers_mut().entry(SESSION).or_insert(value);
    }
}

/// Waits a little for the view of the catalog that the session has seen, where this coordinator's lacks the collection, or primaries that the
/// session names. Refuses a request for a collection that is not in a view which may be too old to tell: the session's did not come, or this
/// coordinator has heard nothing of the others since it started.
pub(super) async fn refuse_unseen(
    app: &App,
    session: &SessionToken,
    grant: &Grant,
    needed: Option<KeyAccess>,
    path: &str,
    headers: &HeaderMap,
) -> Answer<()> {
    // Asked first: a view that is taken after it has what this coordinator has caught up with.
    let has_caught_up = app.node.has_caught_up();
    if has_caught_up && (session.is_empty() || session.catalog() <= app.node.view().version) {
        return Ok(());
    }
    let Some(name) = collection_in(needed, path) else { return Ok(()) };
    let views = app.node.watch();
    let is_unknown = || matches!(Target::find(&views, &name, grant), Err(RequestError::CollectionNotFound(_)));
    let found = Target::find(&views, &name, grant);
    let is_unready = matches!(found, Err(RequestError::CollectionNotFound(_) | RequestError::CollectionNotReady(_)));
    let view = app.node.view();
    let names_later = |(id, group): (&GroupId, &Group)| session.names_later(*id, group.generation, view.version);
    let patience = match is_unready {
        true => timeout(headers, app)?.unwrap_or_else(|| usual_timeout(app)),
        false if view.catalog.groups.iter().any(names_later) => PRIMARY_WAIT,
        false => return Ok(()),
    };
    let deadline = Instant::now() + patience;
    let has_seen = has_seen(&views, session.catalog(), deadline).await;
    let is_late = !has_caught_up || !has_seen;
    if is_late && is_unknown() {
        let detail = format!(
            "this coordinator knows of no collection {name}, but may not have heard of it yet; try again in a moment, or ask another one"
        );
        return Err(Problem::new(ProblemCode::NoLeader, detail).into());
    }
    Ok(())
}

/// The collection that a request reads, or writes entries of. Who makes or drops one asks the leader.
fn collection_in(needed: Option<KeyAccess>, path: &str) -> Option<CollectionName> {
    match needed? {
        KeyAccess::Read | KeyAccess::Write => {}
        KeyAccess::Admin => return None,
    }
    let name = path.strip_prefix("/v1/collections/")?.split('/').next()?;
    CollectionName::parse(name).ok()
}

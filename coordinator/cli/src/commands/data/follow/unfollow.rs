//! `atoll import --unfollow`: removes a follower's objects from the source. It does not contact the
//! cluster, so that it can free the source's disk while the cluster is down.

use super::Job;
use super::error::FollowError;
use super::source::{Connection, Slot};
use serde_json::json;

/// Drops the slot and the publication. Fails if a follower is using them.
pub(super) async fn run(job: &Job<'_>) -> Result<(), FollowError> {
    let connection = Connection::open(job.import.address).await?;
    let slot = Slot::locate(&connection, job).await?;
    slot.lock(&connection).await?;

    let existed = slot.remove(&connection).await?;
    let name = &slot.name;
    let text = if job.output.json {
        json!({ "slot": name, "dropped": existed }).to_string()
    } else if existed {
        format!("dropped the replication slot and the publication {name}")
    } else {
        format!("the source has no replication slot or publication {name}")
    };
    job.output.print_line(text)?;

    slot.warn_about_unused_slots(&connection).await
}

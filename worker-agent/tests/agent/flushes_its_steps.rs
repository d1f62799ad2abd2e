//! What an order of a move reports as done is not ordered again: it is on the disk by then, also where the server's commits do not wait for that.
#![allow(clippy::unwrap_used)]

use crate::support::{Place, collection, desired, moving};
use atoll_proto::moves::MoveWork;
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(60);
/// The lock must not be let go before the next order comes, however slow the machine is.
const PAUSE_MS: u32 = 60_000;
/// Makes commits hasty, and notes of each change of a publication or a schema's name how its own was to wait.
const WATCH: &str = "
    alter database atoll set synchronous_commit = off;
    create table public.changes (number serial, change text);
    create function public.note_change() returns event_trigger language plpgsql as $$ begin
        insert into public.changes (change) values (lower(tg_tag) || ': ' || current_setting('synchronous_commit'));
    end $$;
    create event trigger note_change on ddl_command_end
        when tag in ('create publication', 'alter schema', 'drop publication') execute function public.note_change()";

#[tokio::test(flavor = "multi_thread")]
async fn a_source_does_not_forget_that_it_got_its_name_back() {
    let place = Place::new("flushes-steps").await;
    place.coordinator.set_desired(desired(2, vec![collection(5, "memories")], Vec::new()));
    let agent = place.start();
    place.until_applied(&agent, 2).await;
    let owner = place.owner().connect(PATIENCE).await.unwrap();
    owner.run("watch changes", WATCH).await.unwrap();

    let (subject, fence) = (moving(&place, "atoll"), MoveWork::Fence { pause_ms: PAUSE_MS });
    for work in [MoveWork::Feed, fence, MoveWork::Retire, MoveWork::Restore, MoveWork::RemoveFeed] {
        agent.order_until_done(&subject, 20, work, PATIENCE).await;
    }
    let changes = owner.query("list changes", "select change from public.changes order by number", &[]).await.unwrap();
    let changes: Vec<&str> = changes.iter().map(|row| row.get(0)).collect();
    assert_eq!(changes, ["create publication: on", "alter schema: on", "alter schema: on", "drop publication: on"]);
    agent.stop();
}

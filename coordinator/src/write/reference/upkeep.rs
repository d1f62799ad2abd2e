//! The leader's part: it brings up copies that are behind. `core/catalog/copies.rs` is the protocol.

use super::{Copies, Writer};
use crate::error::RequestError;
use crate::raft::Drivers;
use crate::targets::{Place, Target};
use crate::workers::ShardError;
use crate::workers::reference;
use atoll_core::access::Grant;
use atoll_core::catalog::{Catalog, Command, Outcome};
use atoll_proto::entry::EntryId;
use atoll_proto::{CollectionId, GroupId, chain};
use futures::future::try_join;
use std::collections::BTreeSet;
use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

/// Copies that are brought up at a time.
const AT_ONCE: usize = 2;
/// Before the second try to bring a copy up; each further pause is twice the one before.
const PAUSE: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// Agents remove what has expired, each when it comes to it: what expires so soon does not count.
const GONE_SOON: Duration = Duration::from_secs(60);
/// Rows of a page.
const PAGE: usize = 100;
const PAGE_WITHIN: Duration = Duration::from_secs(20);
/// Rows that a copy takes over in one turn.
const TURN_ROWS: usize = 10;
/// For those that differ to be taken over: writers wait meanwhile.
const TURN_WITHIN: Duration = Duration::from_secs(2);
/// For the catalog to take note.
const NOTE_WITHIN: Duration = Duration::from_secs(5);

/// A collection's copy on a group.
type CopyId = (CollectionId, GroupId);
/// Why it came to nothing matters to the log alone: it is tried again.
type Tried<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// A copy and the one that is read, by the latest view.
struct Pair {
    target: Target,
    first: Place,
    copy: Place,
}

impl Writer {
    /// Brings up copies of reference collections while this coordinator leads.
    pub fn keep_copies(&self) -> Drivers {
        let (writer, places) = (self.clone(), Arc::new(Semaphore::new(AT_ONCE)));
        let drive = move |copy| look_after(writer.clone(), places.clone(), copy);
        Drivers::start(self.node.clone(), Catalog::copies_behind, drive)
    }

    /// Copies that are read once a group is gone, and differ from those that are read now, though nobody noted it.
    pub async fn differing_after(&self, gone: GroupId, deadline: Instant) -> Result<Vec<CopyId>, RequestError> {
        let catalog = self.views.borrow().catalog.clone();
        let mut differing = Vec::new();
        for copy in catalog.read_after(gone) {
            let Some(mut pair) = self.pair(copy) else { continue };
            if pair.is_alike(deadline).await? {
                continue;
            }
            // Where somebody writes just now they differ for a moment: once more, while writers wait.
            let Some(turn) = self.take_turn(&mut pair.target, deadline).await? else { continue };
            let is_alike = pair.is_alike(deadline).await;
            turn.end().await;
            if !is_alike? {
                differing.push(copy);
            }
        }
        Ok(differing)
    }

    /// None if there is no such copy any more.
    fn pair(&self, (collection, group): CopyId) -> Option<Pair> {
        let catalog = self.views.borrow().catalog.clone();
        let name = &catalog.collections.get(&collection)?.name;
        let target = Target::find(&self.views, name, &Grant::everything()).ok()?;
        let copies = target.view.copies();
        let copy = copies.iter().find(|copy| copy.group == group)?;
        let (first, copy) = (target.place(&self.workers, copies.first()?), target.place(&self.workers, copy));
        Some(Pair { target, first, copy })
    }

    /// Goes through a copy page by page, takes over what differs, and has it noted as whole.
    async fn bring_up(&self, copy: CopyId) -> Tried<()> {
        let (collection, group) = copy;
        // Before any server is asked: a copy without a note is not read in place of the first one, even if that is lost.
        let noted_at = self.note_behind(collection, BTreeSet::from([group]), Instant::now() + NOTE_WITHIN).await?;
        let mut after = None;
        loop {
            let began = Instant::now();
            after = self.bring_up_page(copy, after.as_ref()).await?;
            if after.is_none() {
                break;
            }
            // Others get as much time.
            sleep(began.elapsed()).await;
        }
        let whole = Command::CopyWhole { collection, group, noted_at };
        if self.node.propose(whole, Instant::now() + NOTE_WITHIN).await?.outcome == Outcome::Done {
            tracing::info!(%collection, %group, "a copy has all that it lacked");
        }
        Ok(())
    }

    /// Takes over what differs in the next page; gives how far it goes, if there may be more.
    async fn bring_up_page(&self, copy: CopyId, after: Option<&EntryId>) -> Tried<Option<EntryId>> {
        let deadline = Instant::now() + PAGE_WITHIN;
        let mut pair = self.pair(copy).ok_or("the copy is gone")?;
        // Without the turn: what is written from now on reaches the copy, or has it noted anew.
        let (ids, end) = pair.next_differing(after, deadline).await?;
        // An empty write, which waits for standbys like any other: what was just read is on them then, and nobody waits for a copy that takes none.
        reference::take_over(&pair.copy.pool, &pair.copy.table, &[], &[], deadline).await?;
        // A few at a time: writers wait meanwhile, and rows may be large.
        for ids in ids.chunks(TURN_ROWS) {
            let deadline = Instant::now() + PAGE_WITHIN;
            let Some(turn) = self.take_turn(&mut pair.target, deadline).await? else { break };
            let done = turn.bring_up(pair.copy.route.group, ids, Instant::now() + TURN_WITHIN).await;
            turn.end().await;
            done?;
        }
        Ok(end)
    }
}

impl Copies<'_> {
    /// Brings one group's copy to what the first one has of these ids.
    async fn bring_up(&self, group: GroupId, ids: &[EntryId], deadline: Instant) -> Tried<()> {
        let copy = self.others.iter().find(|copy| copy.route.group == group).ok_or("the copy is gone")?;
        let rows = reference::stored(&self.first.pool, &self.first.table, ids, deadline).await?;
        reference::take_over(&copy.pool, &copy.table, ids, &rows, deadline).await?;
        Ok(())
    }
}

/// Brings a copy up; tries again until it is whole, or gone.
async fn look_after(writer: Writer, places: Arc<Semaphore>, copy: CopyId) {
    let (collection, group) = copy;
    let mut pause = PAUSE;
    loop {
        let place = places.acquire().await.expect("nobody closes it");
        if let Err(error) = writer.bring_up(copy).await {
            let error = chain(&*error);
            tracing::info!(%collection, %group, error, "a copy could not be brought up; will retry");
        }
        drop(place);
        if !writer.node.view().catalog.copies_behind().contains(&copy) {
            return;
        }
        sleep(pause).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
}

impl Pair {
    async fn is_alike(&self, deadline: Instant) -> Result<bool, RequestError> {
        let moment = SystemTime::now() + GONE_SOON;
        let sum = |place: Place| async move {
            let sum = reference::sum(&place.pool, &place.table, moment, deadline).await;
            sum.map_err(|error| place.read_error(error))
        };
        let (first, copy) = try_join(sum(self.first.clone()), sum(self.copy.clone())).await?;
        Ok(first == copy)
    }

    /// Ids of the next page whose rows differ, and how far it goes, if there may be more.
    async fn next_differing(
        &self,
        after: Option<&EntryId>,
        deadline: Instant,
    ) -> Result<(Vec<EntryId>, Option<EntryId>), ShardError> {
        let Self { first, copy, .. } = self;
        let wanted = reference::digests(&first.pool, &first.table, after, PAGE, deadline);
        let there = reference::digests(&copy.pool, &copy.table, after, PAGE, deadline);
        let (wanted, there) = try_join(wanted, there).await?;
        Ok(differing(wanted, there, PAGE))
    }
}

/// Ids whose rows differ, of two copies' next rows, as far as both are known; and how far that is, if there may be more.
fn differing(wanted: Vec<(EntryId, i64)>, there: Vec<(EntryId, i64)>, limit: usize) -> (Vec<EntryId>, Option<EntryId>) {
    let cut_off = [&wanted, &there].into_iter().filter(|rows| rows.len() >= limit);
    let end = cut_off.filter_map(|rows| rows.last()).map(|(id, _)| id.clone()).min();
    let (wanted, there) = (BTreeSet::from_iter(wanted), BTreeSet::from_iter(there));
    // A set: an id with a row on each side comes twice.
    let ids: BTreeSet<&EntryId> = wanted.symmetric_difference(&there).map(|(id, _)| id).collect();
    let known = ids.into_iter().filter(|id| end.as_ref().is_none_or(|end| *id <= end));
    (known.cloned().collect(), end)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn id(key: u64) -> EntryId {
        EntryId { namespace: "n".parse().unwrap(), key: key.to_string().parse().unwrap() }
    }

    /// Brings a copy up page by page; gives it, and how many rows were taken over.
    fn brought_up(first: &[(u64, i64)], copy: &[(u64, i64)], limit: usize) -> (Vec<(u64, i64)>, usize) {
        let mut copy = copy.to_vec();
        let (mut after, mut taken) = (None::<EntryId>, 0);
        loop {
            let page = |rows: &[(u64, i64)]| -> Vec<(EntryId, i64)> {
                let rows = rows.iter().map(|(key, digest)| (id(*key), *digest));
                rows.filter(|(id, _)| after.as_ref().is_none_or(|after| id > after)).take(limit).collect()
            };
            let (ids, end) = differing(page(first), page(&copy), limit);
            taken += ids.len();
            copy.retain(|(key, _)| !ids.contains(&id(*key)));
            copy.extend(first.iter().filter(|(key, _)| ids.contains(&id(*key))));
            copy.sort_unstable();
            match end {
                Some(end) => after = Some(end),
                None => return (copy, taken),
            }
        }
    }

    #[test]
    fn a_copy_gets_what_it_lacks_and_loses_what_is_gone() {
        let first: Vec<(u64, i64)> = [11, 12, 13, 20, 21, 30, 31, 32, 40].map(|key| (key, 1)).to_vec();
        let old = [(12, 0), (13, 1), (14, 1), (15, 1), (16, 1), (17, 1), (21, 1), (31, 0), (50, 1), (51, 1)];
        for limit in 1..12 {
            assert_eq!(brought_up(&first, &old, limit), (first.clone(), 13), "{limit} at a time");
            assert_eq!(brought_up(&first, &[], limit), (first.clone(), 9), "{limit} at a time, a new one");
            assert_eq!(brought_up(&first, &first, limit), (first.clone(), 0), "{limit} at a time, nothing to do");
            assert_eq!(brought_up(&[], &old, limit), (Vec::new(), 10), "{limit} at a time, all is gone");
        }
    }
}

//! Detects in constant space whether another account has recently used a resource.

use super::claimant::Account;

/// An account counts as active for this long after its last use. The period spans the gaps between
/// the requests of an interactive client.
const ACTIVITY_WINDOW_MS: u64 = 2_000;

/// The last uses of a resource by 2 different accounts.
#[derive(Debug, Default)]
pub(super) struct RecentActivity {
    /// The account of the latest use, and that use's time.
    latest: Option<(Account, u64)>,
    /// The time of the latest use by any other account.
    other_ms: Option<u64>,
}

impl RecentActivity {
    /// Records a use at `now_ms` on a monotonic clock. Returns whether another account is active.
    pub(super) fn record(&mut self, account: Account, now_ms: u64) -> bool {
        if let Some((previous, previous_ms)) = self.latest.replace((account, now_ms))
            && previous != account
        {
            self.other_ms = Some(previous_ms);
        }

        self.other_ms.is_some_and(|other_ms| now_ms.saturating_sub(other_ms) < ACTIVITY_WINDOW_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_proto::api::api_key::KeyId;

    #[test]
    fn other_account_is_active_until_its_window_ends() {
        let [flooder, other] = [1, 2].map(|id| Account { key: Some(KeyId::from_u64(id)), is_admin_route: false });
        let mut activity = RecentActivity::default();
        assert!(!activity.record(flooder, 0) && !activity.record(flooder, 5));
        assert!(activity.record(other, 10));
        assert!(activity.record(flooder, 11) && activity.record(flooder, 9 + ACTIVITY_WINDOW_MS));
        assert!(!activity.record(flooder, 10 + ACTIVITY_WINDOW_MS));
        assert!(!activity.record(other, 10 * ACTIVITY_WINDOW_MS), "the flood has ended");
    }
}

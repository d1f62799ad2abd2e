//! The replication protocol of a group with standbys. `docs/explanation/failover.md` describes it.
//!
//! The catalog holds each group's [`ReplicationState`]. Coordinators send it to the members in a
//! [`StateUpdate`], each member follows [`next_action`], and responds with a [`MemberReport`]. The
//! member rules are in this crate because they are a contract: coordinators rely on them to decide
//! which members are *fenced*: certain to neither accept nor stream an old primary's writes.

mod lease;
mod member_rules;
mod member_status;
mod replica;
mod report;
mod restore_nonce;
mod size;
mod state;
mod state_update;
mod timing;

pub use member_rules::{LocalState, MemberAction, PostgresState, WalCompatibility, next_action, should_accept_state};
pub use member_status::{MemberStatus, ReplayLag};
pub use replica::{Incarnation, ReplicaId, RestoreNonce};
pub use report::MemberReport;
pub use restore_nonce::LocalNonces;
pub use size::GroupSize;
pub use state::{GroupPhase, ReplicationState, WalPosition};
pub use state_update::{STATE_UPDATE_PATH, StateUpdate};
pub use timing::{FailoverTiming, STATE_UPDATE_INTERVAL};

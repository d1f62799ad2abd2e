//! The agent's side of streaming replication and failover.
//!
//! A [`GroupMember`] persists the newest replication state from the catalog, observes its server,
//! and drives it towards the assigned role. The decision rules are in
//! `atoll_proto::internal::replication`, and the PostgreSQL operations are in [`replica`]. See
//! `docs/explanation/failover.md` for the protocol.

mod control_loop;
mod handover;
mod lag;
mod member;
mod persisted;
mod readiness;
pub mod replica;
mod restore_nonce;
mod retry_policy;
pub mod settings_monitor;
pub mod standby_password;
mod standby_replies;
mod unresponsive;

pub use member::{GroupMember, MemberError};
pub use persisted::{PersistedMemberState, RepairMethod};

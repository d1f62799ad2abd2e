//! The agent's index files: when saved indexes are reused, when they are rebuilt, and how failures of
//! their storage are handled. The tests check vector and keyword results, with their scores.

#![allow(clippy::unwrap_used)]

mod crashes;
mod fixture;
mod history;
mod isolation;
mod lists;
mod metrics;
mod quiet_tables;
mod restarts;
mod results;
mod storage;

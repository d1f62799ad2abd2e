//! The statements that read and change the SQL logins' roles, privileges and sessions.

pub(super) mod roles;
pub(super) mod tables;

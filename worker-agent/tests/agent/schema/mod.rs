//! Tests of applying the desired state to schemas and tables.

mod data_loss_protection;
mod desired_state;
mod lock_conflicts;

//! Atoll with third-party programs and extensions. A test that needs one is ignored by default.
//! `deploy/test/ecosystem` runs these tests in a container that has the programs.

mod major_upgrade;
mod patroni;
mod pgbouncer;
mod recovery;
mod recovery_damage;
mod recovery_failures;
mod recovery_in_progress;
mod recovery_losses;
mod recovery_s3;
mod recovery_verification;
mod ruvector;
mod vectorchord;

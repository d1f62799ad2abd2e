//! `atoll bench`: measures throughput, latency and recall, optionally against a pgvector or Citus
//! server (the baseline) that holds the same data.
//!
//! `workload` generates system-neutral operations. `target` encodes them as HTTP requests and
//! `baseline` as SQL parameters, before the clock starts. `measure` interleaves the two systems in
//! rounds, so that a change in machine speed affects both.

mod args;
mod baseline;
mod import;
mod load;
mod machine;
mod measure;
mod recall;
mod report;
mod run;
mod scenario;
mod target;
mod workload;

pub(crate) use args::BenchArgs;
pub(crate) use run::run;

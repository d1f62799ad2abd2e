//! Atoll's worker agent: the process that runs alongside each PostgreSQL server of a cluster.
//!
//! The agent registers its server with the coordinators as a worker. The coordinators send it the
//! *desired state*, which lists the collections and shards that the server must hold, and the agent
//! creates their tables and maintains their vector indexes. It also executes its steps of shard
//! moves and failovers. A *managed* server is initialized and supervised by the agent, and an
//! *external* server is run by the operator. See `docs/explanation/architecture.md`.
//!
//! # Modules
//!
//! The modules form layers, one per line. A module imports only from the layers below its own,
//! which `tests/tests/tidy/layers.rs` enforces.
//!
//! - [`agent`] starts and stops all tasks.
//! - [`http`] serves the agent's API, and [`registration`] registers with the coordinators.
//! - [`moves`] executes the steps of shard moves, and [`replication`] those of failovers.
//! - [`indexes`] maintains the vector indexes, and [`stats`] collects table and server statistics.
//!   [`archive`] archives WAL and takes base backups.
//! - [`schema`] applies the desired state and deletes expired rows.
//! - [`server`] installs, configures, supervises and health-checks PostgreSQL.
//! - [`state`] holds the status and identity that the tasks share.
//! - [`postgres`] provides connections, sessions and quoting.
//! - [`config`] holds settings and credentials, and [`telemetry`] the metrics.
//!
//! # Example
//!
//! Runs an agent until Ctrl-C is pressed:
//!
//! ```no_run
//! use atoll_agent::config::{AgentConfig, ConfigOverrides};
//! use std::path::Path;
//!
//! # async fn example() -> anyhow::Result<()> {
//! let config = AgentConfig::load(Path::new("agent.toml"), &ConfigOverrides::default())?;
//! let shutdown = async { drop(tokio::signal::ctrl_c().await) };
//! atoll_agent::agent::run(config, Box::pin(shutdown)).await?;
//! # Ok(())
//! # }
//! ```

pub mod agent;
pub mod archive;
pub mod config;
pub mod http;
pub mod indexes;
pub mod moves;
pub mod postgres;
pub mod registration;
pub mod replication;
pub mod restore;
pub mod schema;
pub mod server;
pub mod state;
pub mod stats;
pub mod telemetry;

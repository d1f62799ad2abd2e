//! `atoll coordinator recover`: rebuilds the catalog from the workers' copies.

use crate::commands::connection::ConnectionArgs;
use crate::commands::internal_listener::InternalListenerArgs;
use crate::output::error::CommandError;
use crate::output::{CliOutput, pluralize, print_stderr};
use atoll_proto::WorkerName;
use atoll_proto::api::problem::ProblemCode;
use atoll_proto::internal::catalog_copy::{RECOVER_CATALOG_PATH, RecoverRequest, RecoverResponse};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Arguments of `atoll coordinator recover`.
#[derive(Debug, clap::Args)]
pub(crate) struct RecoverArgs {
    #[command(flatten)]
    listener: InternalListenerArgs,
    /// Proceed without the workers that do not respond. Changes that only they have stored are lost.
    #[arg(long)]
    allow_missing: bool,
    /// Use this worker's copy. Needed only if the copies have diverged.
    #[arg(long, value_name = "WORKER")]
    from: Option<WorkerName>,
    /// Time to wait for the agents and for a leader, in seconds.
    #[arg(long, value_name = "SECONDS", default_value_t = 30)]
    wait: u32,
}

impl RecoverArgs {
    pub(crate) async fn run(self, connection: &ConnectionArgs, output: &CliOutput) -> Result<(), CommandError> {
        let client = self.listener.client(connection)?;
        let request = RecoverRequest { allow_missing: self.allow_missing, from: self.from };
        let deadline = Instant::now() + Duration::from_secs(self.wait.into());
        let mut last_reason = String::new();

        let response = loop {
            let error = match client.post(RECOVER_CATALOG_PATH, &request).await {
                Ok(response) => break response,
                Err(error) => error,
            };

            let is_temporary = error.is(ProblemCode::ShardUnavailable) || error.is(ProblemCode::NoLeader);
            if !is_temporary || Instant::now() >= deadline {
                return Err(self.listener.explain(error));
            }

            let reason = error.to_string();
            if reason != last_reason {
                print_stderr(format_args!("waiting: {reason}"));
                last_reason = reason;
            }
            sleep(RETRY_DELAY).await;
        };

        output.print_response(&response, |recovered: RecoverResponse| describe(&recovered))
    }
}

fn describe(recovered: &RecoverResponse) -> String {
    let RecoverResponse { from, cluster_id, workers, shards, collections, aliases, api_keys, missing } = recovered;

    let mut lines = vec![match from {
        Some(worker) => format!("recovered the catalog of cluster {cluster_id} from worker {worker}"),
        None => "kept the catalog, because no responding worker has a newer copy".to_owned(),
    }];

    let alias_noun = if *aliases == 1 { "alias" } else { "aliases" };
    lines.push(format!(
        "it has {}, {}, {}, {aliases} {alias_noun} and {}",
        pluralize(*workers, "worker"),
        pluralize(*shards, "shard"),
        pluralize(*collections, "collection"),
        pluralize(*api_keys, "API key"),
    ));

    if !missing.is_empty() {
        let names: Vec<&str> = missing.iter().map(WorkerName::as_str).collect();
        lines.push(format!("these workers did not respond: {}", names.join(", ")));
    }

    lines.push("next, run `atoll doctor`".to_owned());
    lines.join("\n")
}

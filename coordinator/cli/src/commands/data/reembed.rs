//! `atoll collection reembed`: starts or cancels a re-embedding job, and shows its progress.

use crate::commands::poll::{POLL_INTERVAL, get_with_retry};
use crate::output::error::CommandError;
use crate::output::{CliOutput, or_dash, print_stderr};
use atoll_client::{Client, Response, path};
use atoll_proto::CollectionName;
use atoll_proto::api::collection::CollectionInfo;
use atoll_proto::api::reembed::{ReembedPhase, ReembedProgress, ReembedRequest};
use indicatif::{ProgressBar, ProgressStyle};

/// A job must be blocked at this many polls in a row. Its report may predate a repair of the entries.
const BLOCKED_POLLS: u32 = 6;

const HELP: &str = "\
The job runs in the cluster, so it survives Ctrl-C and restarts. Run the same command again to follow it.
Every entry with a text gets a new vector. Versions, timestamps and TTLs do not change.

The collection needs its disk space a second time. Shard moves wait until the job has ended.

Examples:
  atoll collection reembed notes --embedder openai
  atoll collection reembed notes --cancel";

/// Arguments of `atoll collection reembed`.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct ReembedArgs {
    /// Name of the collection.
    name: CollectionName,
    /// The new embedder. Its model may have other dimensions.
    #[arg(long, value_name = "NAME", required_unless_present = "cancel")]
    embedder: Option<String>,
    /// Finish even if some entries get no vector, because they have no text or the embedder rejects it.
    #[arg(long)]
    allow_missing_vectors: bool,
    /// Start even if the collection already has this embedder and its model.
    #[arg(long)]
    force: bool,
    /// Stop the job, and keep the current model and vectors.
    #[arg(long, conflicts_with_all = ["embedder", "allow_missing_vectors", "force"])]
    cancel: bool,
    /// Return at once. `atoll collection show` has the progress.
    #[arg(long)]
    no_wait: bool,
}

impl ReembedArgs {
    pub(super) async fn run(self, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
        let Self { name, embedder, allow_missing_vectors, force, no_wait, cancel: _ } = self;
        let job_path = path::collection(&name, "/reembed");

        let mut response = match embedder.clone() {
            Some(embedder) => {
                client.post(&job_path, &ReembedRequest { embedder, allow_missing_vectors, force }).await?
            }
            None => client.delete(&job_path).await?,
        };
        let started: CollectionInfo = response.json()?;

        if started.reembed.is_some() && !no_wait {
            let bar = ProgressBar::no_length();
            let template = "{bar:40} {human_pos}/{human_len} entries, {eta} left";
            bar.set_style(ProgressStyle::with_template(template).expect("the template is valid"));

            let followed = follow(client, &name, &bar).await;
            bar.finish_and_clear();
            response = followed?;

            // The switch gives the tables a new name.
            let was_building = started.reembed.is_some_and(|job| job.progress.phase != ReembedPhase::Switching);
            if embedder.is_some() && was_building && response.json::<CollectionInfo>()?.table == started.table {
                return Err(CommandError::Failed(format!("the job was cancelled, and collection {name} is unchanged")));
            }
        }

        output.print_response(&response, |info: CollectionInfo| match &info.reembed {
            Some(job) => format!("collection {name}: {}", describe(&job.progress)),
            None => format!(
                "collection {name} has the model {} with {} dimensions",
                or_dash(info.settings.model.as_ref()),
                or_dash(info.settings.dimensions)
            ),
        })
    }
}

/// Shows the job's progress until it has ended, and returns the response with the collection's state.
async fn follow(client: &Client, name: &CollectionName, bar: &ProgressBar) -> Result<Response, CommandError> {
    let mut shown: Option<ReembedProgress> = None;
    let mut blocked_polls = 0;

    loop {
        let response = get_with_retry(client, &path::collection(name, "")).await?;
        let info: CollectionInfo = response.json()?;
        let Some(job) = info.reembed else { return Ok(response) };
        let progress = job.progress;

        let is_blocked = progress.phase == ReembedPhase::Blocked && !job.allow_missing_vectors;
        blocked_polls = if is_blocked { blocked_polls + 1 } else { 0 };
        if blocked_polls == BLOCKED_POLLS {
            return Err(blocked_error(&progress));
        }

        if shown.as_ref().is_none_or(|shown| shown.phase != progress.phase || shown.problem != progress.problem) {
            bar.suspend(|| print_stderr(describe(&progress)));
            bar.reset_eta();
        }

        let entries = info.entries.unwrap_or(0);
        let is_copying = progress.phase == ReembedPhase::Copying;
        let done = if is_copying { progress.copied_entries } else { entries.saturating_sub(progress.pending_texts) };
        bar.set_length(entries);
        bar.set_position(done.min(entries));

        shown = Some(progress);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn blocked_error(progress: &ReembedProgress) -> CommandError {
    let example = progress.missing_vector_example.as_ref();
    let example = example.map(|id| format!(", such as {:?} in namespace {:?}", id.key.as_str(), id.namespace.as_str()));

    CommandError::Failed(format!(
        "{} of the entries would have no vector, because there is no text or the embedder rejects it{}; the job \
         continues once you change or delete them, or pass --allow-missing-vectors or --cancel",
        progress.missing_vectors,
        example.unwrap_or_default()
    ))
}

/// Describes a job's phase, and its problem if it has one.
pub(super) fn describe(progress: &ReembedProgress) -> String {
    let phase = match progress.phase {
        ReembedPhase::Copying => "copying the entries".to_owned(),
        ReembedPhase::Embedding => format!("embedding the texts, {} left", progress.pending_texts),
        ReembedPhase::Blocked => format!("{} of the entries would have no vector", progress.missing_vectors),
        ReembedPhase::Indexing => "building the new indexes".to_owned(),
        ReembedPhase::Switching => "switching to the new vectors".to_owned(),
        ReembedPhase::Cancelling => "dropping the new tables".to_owned(),
    };

    match &progress.problem {
        Some(problem) => format!("{phase}; waiting: {problem}"),
        None => phase,
    }
}

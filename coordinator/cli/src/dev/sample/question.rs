//! Makes the sample searchable by text, and shows an example question. The question is a hybrid
//! search while the local embedder is serving, and a keyword search otherwise.

use super::{COLLECTION, EXAMPLE_HITS, collection_name, format_example};
use crate::dev::embedder::{self, EmbedderState};
use crate::output::error::CommandError;
use crate::output::print_stderr;
use atoll_client::{Client, Error};
use atoll_proto::api::search::SearchResponse;
use serde_json::json;
use tokio::sync::watch;

const QUESTION: &str = "a wild cat with a short tail";

/// Keeps the sample collection's settings in line with the state of the local embedder.
pub(in crate::dev) struct TextSearchSetup<'a> {
    pub(in crate::dev) client: &'a Client,
    /// The `atoll` command with the options that reach this cluster.
    pub(in crate::dev) command_prefix: &'a str,
    pub(in crate::dev) embedder: watch::Receiver<EmbedderState>,
    /// True if this run or an earlier one loaded the sample. Otherwise no collection is changed.
    pub(in crate::dev) has_sample: bool,
    /// True with `--sample`, which also turns on the text index.
    pub(in crate::dev) shows_question: bool,
}

impl TextSearchSetup<'_> {
    /// Updates the collection before the cluster is announced as ready. An earlier run may have set
    /// an embedder that is not serving now.
    pub(in crate::dev) async fn prepare(&self) {
        let is_serving = *self.embedder.borrow() == EmbedderState::Serving;
        // `follow` repeats the update, and reports a failure.
        let _ = self.update_collection(is_serving).await;
    }

    /// Reports the embedder's progress. Once the embedder is serving or has failed to start, updates the
    /// collection and shows the question. Returns when the state can no longer change.
    pub(in crate::dev) async fn follow(mut self) {
        loop {
            let state = self.embedder.borrow_and_update().clone();
            match state {
                EmbedderState::Disabled => self.apply(false).await,
                EmbedderState::Starting(progress) => print_stderr(format_args!("embedder: {progress}")),
                EmbedderState::Serving => {
                    print_stderr(format_args!("embedder: serving {} as `{}`", embedder::MODEL, embedder::NAME));
                    self.apply(true).await;
                }
                EmbedderState::Failed(reason) => {
                    print_stderr(format_args!("embedder: {reason}"));
                    print_stderr("embedder: not available, so text is searched by keyword until the next start");
                    self.apply(false).await;
                }
            }

            if self.embedder.changed().await.is_err() {
                return;
            }
        }
    }

    /// Failures are not fatal: the user may have created API keys, or dropped the collection.
    async fn apply(&self, is_serving: bool) {
        let result = match self.update_collection(is_serving).await {
            Ok(true) if self.shows_question => self.show_question().await,
            result => result.map(drop),
        };
        if let Err(error) = result {
            print_stderr(format_args!("sample: {}", CommandError::from_chain(&error)));
        }
    }

    /// Sets or removes the local embedder, and leaves any other embedder in place. Returns false
    /// without the sample.
    async fn update_collection(&self, is_serving: bool) -> Result<bool, Error> {
        if !self.has_sample {
            return Ok(false);
        }

        let name = collection_name();
        let current = self.client.get_collection(&name).await?.settings;
        let mut settings = current.clone();
        if self.shows_question {
            settings.text_index.get_or_insert_default();
        }
        if settings.embedder.as_deref().is_none_or(|name| name == embedder::NAME) {
            let is_usable = is_serving && settings.dimensions == Some(embedder::DIMENSIONS);
            settings.embedder = is_usable.then(|| embedder::NAME.to_owned());
        }

        if settings != current {
            self.client.put_collection(&name, &settings).await?;
        }

        Ok(true)
    }

    async fn show_question(&self) -> Result<(), Error> {
        let query = json!({"text": QUESTION, "k": EXAMPLE_HITS, "all": true, "include": ["value"]});
        let path = format!("/v1/collections/{COLLECTION}/search");
        let response: SearchResponse = self.client.post(&path, &query).await?.json()?;

        let command = format!("{} {}", self.command_prefix, question_command());
        print_stderr(format_args!("\n{}", format_example(&command, &response)));
        Ok(())
    }
}

/// Returns the `atoll` arguments that ask the example question.
pub(in crate::dev) fn question_command() -> String {
    format!("search \"{QUESTION}\" -k {EXAMPLE_HITS}")
}

//! Measures the quality of a system's results, and picks the setting at which it is compared.

use super::load::Sequence;
use super::truth::{ExactResult, check_hits};
use crate::corpus::Corpus;
use crate::report::Quality;
use crate::systems::{LoadClient, Setting, Settings, System};
use crate::workload::Searches;
use anyhow::{Context, Result, anyhow};
use futures::future::try_join_all;
use std::time::{Duration, Instant};

/// A sweep tries no higher setting after this recall.
const SWEEP_RECALL: f64 = 0.998;

/// Tries the settings of one scenario.
pub(super) struct Tuner<'a> {
    pub(super) corpus: &'a Corpus,
    pub(super) searches: &'a Searches<'a>,
    /// Empty if the scenario has no recall.
    pub(super) exact: &'a [ExactResult],
    /// The number of searches per setting.
    pub(super) queries: usize,
    pub(super) clients: usize,
    pub(super) target_recall: f64,
    pub(super) is_sweep: bool,
}

/// The outcome of running the searches once with one setting.
#[derive(Debug, Clone, Copy)]
pub(super) struct Trial {
    pub(super) setting: Setting,
    pub(super) quality: Option<Quality>,
    elapsed: Duration,
}

impl Tuner<'_> {
    /// Returns the settings to measure under load. The first is the one to compare with other systems.
    pub(super) async fn tune(&self, system: &dyn System) -> Result<Vec<Trial>> {
        let mut trials = Vec::new();

        match system.settings(self.searches.kind) {
            Settings::Fixed(settings) => {
                let count = if self.is_sweep { settings.len() } else { 1 };
                for setting in settings.into_iter().take(count) {
                    trials.extend(self.try_setting(system, setting, Duration::MAX).await?);
                }
            }
            Settings::Tunable(_) if self.queries == 0 => {
                trials.push(Trial { setting: Setting::Default, quality: None, elapsed: Duration::ZERO });
            }
            Settings::Tunable(settings) => trials = self.try_ascending(system, &settings).await?,
        }

        if !self.is_sweep {
            trials.truncate(1);
        }
        Ok(trials)
    }

    /// Tries the settings until one has enough recall, and then the exact search. The fastest that reaches the
    /// target recall comes first.
    async fn try_ascending(&self, system: &dyn System, settings: &[Setting]) -> Result<Vec<Trial>> {
        let last_recall = if self.is_sweep { SWEEP_RECALL.max(self.target_recall) } else { self.target_recall };

        // This loads the caches, which would otherwise slow only the first trial.
        self.try_setting(system, settings[0], Duration::MAX).await?;

        let mut trials = Vec::new();
        for setting in settings {
            trials.extend(self.try_setting(system, *setting, Duration::MAX).await?);
            if trials.last().is_some_and(|trial| trial.reaches(last_recall)) {
                break;
            }
        }

        let sufficient = trials.iter().find(|trial| trial.reaches(self.target_recall));
        let time_limit = sufficient.map_or(Duration::MAX, |trial| trial.elapsed);
        trials.extend(self.try_setting(system, Setting::Exact, time_limit).await?);

        let compared = compared_trial(&trials, self.target_recall);
        trials[..=compared].rotate_right(1);
        Ok(trials)
    }

    /// Returns `None` if the searches take longer than `time_limit`.
    ///
    /// # Errors
    ///
    /// Fails if any search fails, because the recall of the others would be biased.
    async fn try_setting(&self, system: &dyn System, setting: Setting, time_limit: Duration) -> Result<Option<Trial>> {
        let mut clients = system.searchers(self.searches, setting, self.clients).await?;
        let queries = self.queries.min(self.searches.searches.len());

        let sequence = Sequence::default();
        let started = Instant::now();
        let run_client = async |client: &mut dyn LoadClient| {
            let mut results = Vec::new();
            loop {
                let number = sequence.next();
                if number >= queries || started.elapsed() > time_limit {
                    return Ok::<_, String>(results);
                }
                results.push((number, client.execute(number).await?));
            }
        };

        let results = try_join_all(clients.iter_mut().map(|client| run_client(client.as_mut()))).await;
        let results = results.map_err(|code| anyhow!("a search with the setting {setting} failed: {code}"))?.concat();
        let elapsed = started.elapsed();
        if elapsed > time_limit {
            return Ok(None);
        }

        let quality = self.score(&results).with_context(|| format!("the setting {setting} gave a wrong result"))?;
        Ok(Some(Trial { setting, quality, elapsed }))
    }

    /// Scores the keys that searches returned, each given with the search's number.
    fn score(&self, results: &[(usize, Vec<String>)]) -> Result<Option<Quality>> {
        let mut recalls = Vec::new();
        let mut hits = 0;
        let mut short_results = 0;

        for (number, keys) in results {
            let search = &self.searches.searches[*number];
            let rows = check_hits(self.corpus, search, self.searches.kind, keys)?;
            hits += rows.len();

            let Some(exact) = self.exact.get(*number) else { continue };
            let similarity = |row: usize| Ok(self.corpus.vectors.read(row..row + 1)?.row(0).dot(&search.query.vector));
            let similarities = rows.into_iter().map(similarity).collect::<Result<Vec<f32>>>()?;

            recalls.extend(exact.recall(&similarities));
            short_results += usize::from(keys.len() < exact.hits());
        }

        Ok((!results.is_empty()).then(|| Quality {
            queries: results.len(),
            recall: (!recalls.is_empty()).then(|| recalls.iter().sum::<f64>() / recalls.len() as f64),
            mean_hits: hits as f64 / results.len() as f64,
            short_results,
        }))
    }
}

impl Trial {
    /// A trial without a recall reaches any.
    fn reaches(&self, recall: f64) -> bool {
        self.quality.and_then(|quality| quality.recall).is_none_or(|measured| measured >= recall)
    }
}

/// Returns the position of the first trial that reaches the recall, unless the exact search was faster. The
/// exact search is the last trial, and is present only in that case, or if no other setting sufficed.
fn compared_trial(trials: &[Trial], recall: f64) -> usize {
    let exact = trials.iter().position(|trial| trial.setting == Setting::Exact);

    exact.or_else(|| trials.iter().position(|trial| trial.reaches(recall))).expect("one trial reaches the recall")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn trial(setting: Setting, recall: f64) -> Trial {
        let quality = Quality { queries: 1, recall: Some(recall), mean_hits: 10.0, short_results: 0 };

        Trial { setting, quality: Some(quality), elapsed: Duration::ZERO }
    }

    #[test]
    fn lowest_sufficient_setting_is_compared_unless_the_exact_search_finished() {
        let mut trials = vec![trial(Setting::Ef(10), 0.9), trial(Setting::Ef(20), 0.99), trial(Setting::Ef(40), 1.0)];
        assert_eq!(compared_trial(&trials, 0.99), 1);

        trials.push(trial(Setting::Exact, 1.0));
        assert_eq!(compared_trial(&trials, 0.99), 3);
    }
}

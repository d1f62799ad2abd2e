//! The steps of a run: read the corpus, start the servers, import, measure, report and clean up.

use crate::args::{Args, SystemOptions};
use crate::corpus::{self, Corpus};
use crate::measure::{Benchmark, exact_results, wait_until_idle};
use crate::report::{CorpusSummary, Machine, Measurement, Report, SystemSummary};
use crate::servers::{LocalCluster, LocalPostgres};
use crate::systems::{Atoll, Postgres, Qdrant, System};
use crate::workload::Scenario;
use anyhow::{Context, Result, bail, ensure};
use atoll_client::Client;
use serde_json::json;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// The time for the writes of an interrupted run to finish before their rows are deleted.
const CLEANUP_DELAY: Duration = Duration::from_secs(1);
/// The offset of the pgvector server's port from `--port`. `atoll dev` uses the ports below it.
const PGVECTOR_PORT_OFFSET: u16 = 299;
const DEFAULT_MEMORY_BYTES: u64 = 2 << 30;

/// The servers that this run started. Dropping them stops them.
#[derive(Default)]
struct LocalServers {
    postgres: Option<LocalPostgres>,
    cluster: Option<LocalCluster>,
}

/// SIGINT, SIGTERM and SIGHUP.
struct StopSignals([Signal; 3]);

pub(crate) async fn run(mut args: Args) -> Result<()> {
    let scenarios = Scenario::select(&args.scenarios)?;
    if args.systems.collection.is_some() {
        args.measure.recall_queries = 0;
        args.measure.no_sweep = true;
    }

    let work_dir = create_directory(args.work_dir.clone().map_or_else(default_work_dir, Ok)?)?;
    let output_dir = create_directory(args.output.clone().unwrap_or_else(|| work_dir.join("results")))?;
    let corpus = Corpus::open(&corpus::find_or_make(&args.corpus, &work_dir).await?)?;
    let machine = Machine::detect();

    let mut signals = StopSignals::listen()?;
    let servers = signals.interrupt(start_servers(&args.systems, &work_dir, &machine)).await?;
    let systems = signals.interrupt(connect(&args.systems, &servers, &corpus, &scenarios)).await?;
    let summaries = signals.interrupt(import(&systems, &servers, &corpus, args.idle_timeout)).await?;

    // The prefix is unique, so that it matches none of a user's namespaces.
    let scratch_prefix = format!("bench-{:08x}:", rand::random::<u32>());
    let benchmark = Benchmark { options: &args.measure, corpus: &corpus, systems: &systems, scratch_prefix };

    let mut results = Vec::new();
    let outcome = signals.interrupt(measure(&benchmark, &scenarios, &mut results)).await;

    let report = Report {
        complete: outcome.is_ok(),
        machine,
        corpus: CorpusSummary::new(&corpus),
        parameters: json!(args.measure),
        systems: summaries,
        results,
    };
    let written = report.write(&output_dir);

    if outcome.is_err() {
        tokio::time::sleep(CLEANUP_DELAY).await;
        if let Err(error) = signals.interrupt(benchmark.delete_written_rows()).await {
            eprintln!(
                "warning: failed to delete the namespaces that start with {}: {error:#}",
                benchmark.scratch_prefix
            );
        }
    }

    print!("{}", written?);
    eprintln!("the results are in {}", output_dir.display());
    outcome?;

    let has_only_failures = |result: &Measurement| result.load.requests == 0 && !result.load.errors.is_empty();
    ensure!(!report.results.iter().any(has_only_failures), "all requests of a measurement failed");
    Ok(())
}

async fn start_servers(options: &SystemOptions, work_dir: &Path, machine: &Machine) -> Result<LocalServers> {
    if options.atoll.is_some() {
        return Ok(LocalServers::default());
    }

    let mut bin_dir = std::env::current_exe()?;
    bin_dir.pop();

    eprintln!("starting Atoll from {}", bin_dir.display());
    let cluster = LocalCluster::start(&bin_dir, work_dir, options.port, options.workers, options.shards).await?;

    let mut postgres = None;
    if options.pgvector.is_none() && !options.no_pgvector {
        let memory_bytes = machine.memory_bytes.unwrap_or(DEFAULT_MEMORY_BYTES);
        let port = options.port + PGVECTOR_PORT_OFFSET;
        postgres = Some(LocalPostgres::start(&cluster, work_dir, port, memory_bytes).await?);
    }

    Ok(LocalServers { postgres, cluster: Some(cluster) })
}

/// Returns the systems, with Atoll first.
async fn connect(
    options: &SystemOptions,
    servers: &LocalServers,
    corpus: &Corpus,
    scenarios: &[Scenario],
) -> Result<Vec<Box<dyn System>>> {
    let local_url = servers.cluster.as_ref().map(|cluster| &cluster.url);
    let mut client = Client::builder(options.atoll.as_ref().or(local_url).context("Atoll has no URL")?);
    if let Some(key) = options.api_key.as_deref().filter(|_| options.atoll.is_some()) {
        client = client.api_key(key);
    }
    if let Some(file) = &options.ca_file {
        client = client.ca_file(file);
    }

    let has_text = scenarios.iter().any(|scenario| scenario.uses_text());
    let atoll = Atoll::new(client, options.collection.clone(), corpus, has_text)?;
    let mut systems: Vec<Box<dyn System>> = vec![Box::new(atoll)];

    if let Some(url) = options.pgvector.as_ref().or(servers.postgres.as_ref().map(|server| &server.url)) {
        let server = Postgres::connect(url, None, &options.postgres, corpus, has_text).await;
        systems.push(Box::new(server.context("failed to connect to the pgvector server")?));
    }
    if let Some(url) = &options.citus {
        let server = Postgres::connect(url, Some(options.shards), &options.postgres, corpus, has_text).await;
        systems.push(Box::new(server.context("failed to connect to Citus")?));
    }
    if let Some(url) = &options.qdrant {
        let server = Qdrant::connect(url, corpus, has_text).await;
        systems.push(Box::new(server.context("failed to connect to Qdrant")?));
    }

    Ok(systems)
}

/// Imports the corpus into one system after the other, so that they do not compete for the CPUs.
async fn import(
    systems: &[Box<dyn System>],
    servers: &LocalServers,
    corpus: &Corpus,
    idle_timeout_s: f64,
) -> Result<Vec<SystemSummary>> {
    let mut summaries = Vec::new();

    for system in systems {
        let name = system.name();
        eprintln!("{name}: importing {} rows, unless it has them", corpus.rows.len());
        let import = system.import(corpus).await.context(name)?;
        summaries.push(SystemSummary { name, import, details: system.describe().await.context(name)? });

        if let Some(cluster) = servers.cluster.as_ref().filter(|_| summaries.len() == 1) {
            cluster.vacuum().await?;
        }
        wait_until_idle(Duration::from_secs_f64(idle_timeout_s)).await;
    }

    Ok(summaries)
}

/// Appends each scenario's measurements as it completes, so that they survive an interruption.
async fn measure(benchmark: &Benchmark<'_>, scenarios: &[Scenario], results: &mut Vec<Measurement>) -> Result<()> {
    let searches: Vec<_> = scenarios.iter().filter_map(|scenario| scenario.searches(benchmark.corpus)).collect();
    let exact = exact_results(benchmark.corpus, &searches, benchmark.options.recall_queries)?;

    for (position, scenario) in scenarios.iter().copied().enumerate() {
        eprintln!("scenario {} of {}: {scenario}", position + 1, scenarios.len());

        // The searches come first, so they have the same positions in `searches`.
        let measured = match scenario {
            Scenario::Search(..) => benchmark.measure_searches(scenario, &searches[position], &exact[position]).await,
            Scenario::Upsert(kind) => benchmark.measure_upserts(kind).await,
        };
        results.extend(measured.with_context(|| format!("failed to measure {scenario}"))?);
    }

    Ok(())
}

fn default_work_dir() -> Result<PathBuf> {
    // PostgreSQL does not run as root, and its user cannot enter root's home directory.
    if rustix::process::geteuid().is_root() {
        return Ok(PathBuf::from("/var/lib/atoll-bench"));
    }

    Ok(std::env::home_dir().context("there is no home directory; pass --work-dir")?.join(".cache/atoll-bench"))
}

/// Creates a directory if necessary, and returns its absolute path.
fn create_directory(path: PathBuf) -> Result<PathBuf> {
    let created = std::fs::create_dir_all(&path).and_then(|()| path.canonicalize());

    created.with_context(|| format!("failed to create {}", path.display()))
}

impl StopSignals {
    fn listen() -> Result<Self> {
        Ok(Self([signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?, signal(SignalKind::hangup())?]))
    }

    /// Runs `work`, and fails if a signal arrives first.
    async fn interrupt<T>(&mut self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let [interrupt, terminate, hangup] = &mut self.0;

        tokio::select! {
            result = Box::pin(work) => return result,
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
        }
        bail!("the benchmark was interrupted")
    }
}

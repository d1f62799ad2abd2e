//! `atoll doctor`: prints the cluster's findings (the results of the coordinator's health checks),
//! each with its suggested fix.

use crate::output::error::CommandError;
use crate::output::{CliOutput, pluralize};
use atoll_client::Client;
use atoll_proto::api::finding::Severity;
use serde::Deserialize;

/// The parts of the findings response that the command needs. Finding codes are omitted, so that
/// codes from a newer coordinator do not cause a parse error.
#[derive(Deserialize)]
struct LenientFindingList {
    findings: Vec<LenientFinding>,
}

#[derive(Deserialize)]
struct LenientFinding {
    severity: Severity,
    detail: String,
    action: String,
}

/// Prints the coordinator's findings.
///
/// # Errors
///
/// Fails if any finding is a warning or an error, so that scripts can check the exit status.
pub(crate) async fn run(client: &Client, output: &CliOutput) -> Result<(), CommandError> {
    let response = client.get("/v1/admin/findings").await?;
    let LenientFindingList { findings } = response.json()?;

    if output.json {
        output.print_line(response.text().trim_end())?;
    } else {
        for finding in &findings {
            output.print_line(render_finding(finding))?;
        }
    }

    let problem_count = findings.iter().filter(|finding| finding.severity != Severity::Info).count();
    if problem_count == 0 {
        let summary =
            if findings.is_empty() { "nothing is wrong" } else { "nothing is wrong; the findings are advice" };
        return if output.json { Ok(()) } else { output.print_line(summary) };
    }

    Err(CommandError::Failed(format!("the cluster has {}", pluralize(problem_count as u64, "finding"))))
}

fn render_finding(finding: &LenientFinding) -> String {
    format!("- {}: {}\n  next: {}", finding.severity, finding.detail, finding.action)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_client::testing::FakeCoordinator;
    use serde_json::json;

    async fn run_with_severities(severities: &[&str]) -> Result<(), CommandError> {
        let finding = |severity: &&str| {
            json!({
                "severity":severity,"code":"of-a-later-version","subject":"shard 7","detail":"is large","action":"look"
            })
        };
        let findings: Vec<_> = severities.iter().map(finding).collect();
        let fake = FakeCoordinator::with_routes(vec![("/v1/admin/findings", json!({"findings": findings}))]).await;
        run(&fake.client(), &CliOutput::detect(true)).await
    }

    #[tokio::test]
    async fn only_warnings_and_errors_fail_the_command() {
        run_with_severities(&[]).await.unwrap();
        run_with_severities(&["info"]).await.unwrap();
        let error = run_with_severities(&["error", "warning", "info"]).await.unwrap_err();
        assert_eq!(error.to_string(), "the cluster has 2 findings");
    }

    #[test]
    fn finding_is_rendered_with_its_next_step() {
        let finding = serde_json::from_value(json!({
            "severity":"warning","code":"worker-down","subject":"worker w1","detail":"it is down",
            "action":"start it"
        }));
        assert_eq!(render_finding(&finding.unwrap()), "- warning: it is down\n  next: start it");
    }
}

//! Waits for findings: the cluster problems that `atoll doctor` prints.

use crate::api::client::TestClient;
use crate::support::poll;
use serde_json::Value;
use std::time::Duration;

const FINDING_TIMEOUT: Duration = Duration::from_secs(60);

/// The warning that an agent logs when it corrects a manual change.
pub const DRIFT_CORRECTED_LOG: &str = "corrected a manual change to PostgreSQL";

/// Returns the current findings.
pub async fn list(client: &TestClient) -> Vec<Value> {
    let response = client.get("/v1/admin/findings").await.expect(200).json();
    response["findings"].as_array().expect("the response lists findings").clone()
}

/// Returns true if the finding has this code and its detail contains every text in `details`.
pub fn matches(finding: &Value, code: &str, details: &[&str]) -> bool {
    let detail = finding["detail"].as_str().unwrap_or_default();
    finding["code"] == code && details.iter().all(|text| detail.contains(text))
}

/// Waits for a finding that [`matches()`], and returns it.
pub async fn wait_for(client: &TestClient, code: &str, details: &[&str]) -> Value {
    poll::until(&format!("the finding {code} with {details:?}"), FINDING_TIMEOUT, async || {
        let findings = list(client).await;
        findings.iter().find(|finding| matches(finding, code, details)).cloned().ok_or_else(|| format!("{findings:#?}"))
    })
    .await
}

/// Waits until there are no findings. A busy machine causes brief ones, such as a missed status.
pub async fn wait_for_none(client: &TestClient) {
    poll::until("all findings to clear", FINDING_TIMEOUT, async || {
        let findings = list(client).await;
        if findings.is_empty() { Ok(()) } else { Err(format!("{findings:#?}")) }
    })
    .await;
}

/// Waits until no finding has the severity `error`.
pub async fn wait_for_no_errors(client: &TestClient) {
    poll::until("all errors to clear", FINDING_TIMEOUT, async || {
        let findings = list(client).await;
        if findings.iter().any(|finding| finding["severity"] == "error") {
            Err(format!("{findings:#?}"))
        } else {
            Ok(())
        }
    })
    .await;
}

//! Findings from the comparison of the catalog with the workers' copies.

use crate::recovery::CatalogStatus;
use atoll_proto::WorkerName;
use atoll_proto::api::finding::{Finding, FindingCode, Severity};

pub(super) fn outdated_catalog_finding(status: &CatalogStatus) -> Option<Finding> {
    Some(Finding {
        severity: Severity::Error,
        code: FindingCode::CatalogOutdated,
        subject: "catalog".to_owned(),
        detail: format!("this coordinator changes and serves nothing, because {}", status.problem()?),
        action: status.remedy().to_owned(),
    })
}

pub(super) fn foreign_worker_finding(name: &WorkerName) -> Finding {
    Finding {
        severity: Severity::Warning,
        code: FindingCode::ForeignWorker,
        subject: format!("worker {name}"),
        detail: format!("worker {name} is trying to register, but its data belongs to another cluster"),
        action: "if the coordinators have lost their data, run `atoll coordinator recover`; otherwise correct \
             the agent's `coordinators` setting"
            .to_owned(),
    }
}

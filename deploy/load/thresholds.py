"""Load scenarios, their pass/fail thresholds, and the comparison of a run's results with them."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Thresholds:
    """Limits that a run must meet. A limit of None is not checked."""

    # Fraction of requests that succeeded. A rejection (429 with Retry-After) is not a success.
    success_min: float | None = None
    # Fraction of requests that failed. A rejection is not a failure either.
    failed_max: float | None = 0.001
    p95_ms_max: float | None = None
    # Successful requests per second.
    rate_min: float | None = None
    # Utilization of the busiest connection pool (0 to 1), averaged over the run.
    pool_max: float | None = None
    # Ratio of the run's last 20% to its first 20%, for both p95 latency and connection count.
    drift_max: float | None = None


# Each scenario is (users, users started per second, duration in seconds, thresholds).
SCENARIOS = {
    "normal": (100, 10, 600, Thresholds(success_min=0.999, p95_ms_max=15, rate_min=1000, pool_max=0.6)),
    "peak": (300, 30, 300, Thresholds(success_min=0.95, p95_ms_max=25)),
    "stress": (500, 50, 900, Thresholds()),
    "soak": (100, 10, 3600, Thresholds(success_min=0.999, p95_ms_max=15, pool_max=0.6, drift_max=1.25)),
}


@dataclass(frozen=True)
class Results:
    """Measurements of one run."""

    succeeded: int
    rejected: int
    failed: int
    p95_ms: float
    rate: float
    # The remaining fields are None if they could not be measured.
    pool: float | None
    drift_p95: float | None
    drift_connections: float | None


def evaluate(results, thresholds):
    """Returns (name, measured value, requirement, passed) for each threshold that is set.

    A missing measurement fails its threshold. A run without any successful request always fails.
    """
    total = max(results.succeeded + results.rejected + results.failed, 1)
    checks = [
        ("success rate", results.succeeded / total, thresholds.success_min, ">="),
        ("failure rate", results.failed / total, thresholds.failed_max, "<="),
        ("p95 (ms)", results.p95_ms, thresholds.p95_ms_max, "<="),
        ("requests/s", results.rate, thresholds.rate_min, ">="),
        ("pool utilization", results.pool, thresholds.pool_max, "<="),
        ("p95 drift", results.drift_p95, thresholds.drift_max, "<="),
        ("connection drift", results.drift_connections, thresholds.drift_max, "<="),
    ]
    rows = [
        (
            name,
            value,
            f"{operator} {limit:g}",
            value is not None and (value >= limit if operator == ">=" else value <= limit),
        )
        for name, value, limit, operator in checks
        if limit is not None
    ]
    return [*rows, ("successful requests", results.succeeded, ">= 1", results.succeeded > 0)]

//! Waits until the background work after an import has ended.

use std::time::{Duration, Instant};

const SAMPLE_PERIOD: Duration = Duration::from_secs(2);
const MAX_BUSY_SHARE: f64 = 0.1;

/// CPU time since boot, summed over all CPUs.
struct CpuTicks {
    idle: u64,
    total: u64,
}

/// Returns when the machine's CPUs are nearly idle. After `timeout`, prints a warning and returns.
pub(crate) async fn wait_until_idle(timeout: Duration) {
    let started = Instant::now();

    while started.elapsed() < timeout {
        let before = CpuTicks::read();
        tokio::time::sleep(SAMPLE_PERIOD).await;
        let Some((before, after)) = before.zip(CpuTicks::read()) else { return };

        let idle_share =
            after.idle.saturating_sub(before.idle) as f64 / after.total.saturating_sub(before.total) as f64;
        if 1.0 - idle_share <= MAX_BUSY_SHARE {
            return;
        }
    }

    if !timeout.is_zero() {
        eprintln!("warning: the machine is still busy, which makes the figures less reliable");
    }
}

impl CpuTicks {
    /// Returns `None` on a system other than Linux.
    fn read() -> Option<Self> {
        let text = std::fs::read_to_string("/proc/stat").ok()?;
        let fields = text.lines().next()?.split_whitespace().skip(1);

        // The fields are user, nice, system, idle, iowait, irq and softirq.
        let ticks: Vec<u64> = fields.take(7).map_while(|field| field.parse().ok()).collect();
        Some(Self { idle: *ticks.get(3)?, total: ticks.iter().sum() })
    }
}

//! Fits a node to the memory and CPUs of its machine or container, and warns before it outgrows the memory.

use super::system;
use larder_base::{clock, cpus};
use larder_config::{Settings, setting};
use larder_engine::node::plan::size;
use std::sync::Arc;
use std::time::Duration;

/// Percentages of the memory limit at which resident memory causes a warning.
const WARNING_PERCENTS: [u64; 3] = [80, 90, 95];
/// The warnings are repeated once resident memory has been below this percentage.
const RELIEF_PERCENT: u64 = 70;
/// Resident memory is measured so often that it cannot reach the limit unseen if it grows by this much in a second.
const GROWTH_BYTES: u64 = 1 << 30;
const PERIOD_MIN: Duration = Duration::from_millis(50);
const PERIOD_MAX: Duration = Duration::from_secs(1);
/// The memory that the sizing rule reserves whatever `maxmemory` is.
const RESERVE_MIB: u64 = 128;

/// Resolves `threads` and a percentage in `maxmemory`, before any thread starts.
pub(super) fn adopt(settings: &Settings) -> Result<(), String> {
    let quota_millis = system::control_groups().cpu_millis();
    let possible = usable_cpus(cpus::available(), quota_millis);
    let threads = match settings.number(setting!("threads")) as usize {
        0 => possible,
        given => given,
    };
    if threads > possible {
        tracing::warn!(threads, cpus = possible, "threads exceeds the CPUs of this node, which adds latency");
    }
    cpus::set_count(threads);
    settings.record_actual(setting!("threads"), &threads.to_string());
    let memory = system::machine_bytes();
    settings.set_machine_bytes(memory.unwrap_or(0));
    if memory.is_none() && settings.maxmemory_percent().is_some() {
        return Err("maxmemory: the memory of this machine is unknown, so give the limit in bytes".into());
    }
    let cpu_quota = quota_millis.map(|millis| millis as f64 / 1000.0);
    let maxmemory = Some(settings.live().maxmemory()).filter(|bytes| *bytes > 0).map(size);
    tracing::info!(threads, cpu_quota, memory = memory.map(size), maxmemory, "resources");
    Ok(())
}

/// A fraction of a CPU gets no thread: a process that exceeds its quota is paused, with all its clients.
fn usable_cpus(available: usize, quota_millis: Option<u64>) -> usize {
    quota_millis.map_or(available, |millis| available.min((millis / 1000) as usize)).max(1)
}

/// Warns of settings and of resident memory that may get the process killed, until the task is dropped.
pub(super) async fn watch_memory(settings: Arc<Settings>) {
    let (mut checked, mut warned_percent) = (None, 0);
    loop {
        let (limit, maxmemory) = (settings.live().machine_bytes(), settings.live().maxmemory());
        if limit == 0 {
            return;
        }
        let given = settings.is_given(setting!("maxmemory")).then_some(maxmemory);
        if checked.replace((limit, given)) != Some((limit, given)) {
            let is_confined = system::control_groups().memory_bytes() == Some(limit);
            if let Some(risk) = risk(limit, given, is_confined) {
                tracing::warn!(memory = size(limit), "{risk}");
            }
        }
        let resident = system::own_resident_bytes().unwrap_or(0) as u64;
        if is_warning_due(&mut warned_percent, resident * 100 / limit) {
            let advice = if maxmemory == 0 { "set" } else { "lower" };
            tracing::warn!(
                resident = size(resident),
                memory = size(limit),
                "this node uses over {warned_percent}% of its memory, and the kernel may kill it: {advice} maxmemory"
            );
        }
        let time_left = Duration::from_millis(limit.saturating_sub(resident) / (GROWTH_BYTES / 1000));
        clock::next_timer_tick(time_left.clamp(PERIOD_MIN, PERIOD_MAX)).await;
    }
}

/// What is wrong with `maxmemory`, if that is set, under this limit, which is that of a control group if `is_confined`.
fn risk(limit: u64, maxmemory: Option<u64>, is_confined: bool) -> Option<String> {
    let problem = match maxmemory {
        None if is_confined => "this node has a memory limit but no maxmemory: near the limit, writes get OOM",
        Some(0) if is_confined => {
            "this node has a memory limit, and maxmemory is 0: the kernel kills it when its data outgrows the limit"
        }
        Some(maxmemory) if maxmemory > limit / 10 * 9 => {
            "maxmemory is over 90% of this node's memory: the kernel may kill it before maxmemory is reached"
        }
        _ => return None,
    };
    Some(format!("{problem}. {}", sizing_advice(limit)))
}

/// Names the largest `maxmemory` that meets the sizing rule of `docs/operating/capacity.md` under this limit.
fn sizing_advice(limit: u64) -> String {
    let rule = format!("a node needs 1.25 * maxmemory + {RESERVE_MIB} MiB");
    match (limit >> 20).saturating_sub(RESERVE_MIB) * 4 / 5 {
        0 => format!("Give it more memory, and set maxmemory: {rule}"),
        maxmemory_mib => format!("Set maxmemory to {maxmemory_mib}mb or less: {rule}"),
    }
}

/// Whether `percent` has passed a threshold above `warned_percent`, the last that was reported. Updates that.
fn is_warning_due(warned_percent: &mut u64, percent: u64) -> bool {
    let passed = WARNING_PERCENTS.into_iter().rfind(|threshold| percent >= *threshold).unwrap_or(0);
    let is_due = passed > *warned_percent;
    if is_due || percent < RELIEF_PERCENT {
        *warned_percent = passed;
    }
    is_due
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_follow_the_whole_cpus_of_the_quota() {
        let quotas = [None, Some(100), Some(1999), Some(2000), Some(64_000)];
        assert_eq!(quotas.map(|quota| usable_cpus(8, quota)), [8, 1, 1, 2, 8]);
    }

    #[test]
    fn a_missing_maxmemory_is_a_risk_under_a_limit_and_a_high_one_anywhere() {
        assert!(risk(1000, None, true).unwrap().contains("writes get OOM"));
        assert!(risk(1000, Some(0), true).unwrap().contains("the kernel kills it"));
        assert!(risk(1000, Some(901), false).unwrap().contains("over 90%"));
        assert_eq!((risk(1000, None, false), risk(1000, Some(900), true)), (None, None));
    }

    #[test]
    fn the_advice_is_the_largest_size_that_meets_the_sizing_rule() {
        for (limit_mib, advised) in [(130, "1mb"), (256, "102mb"), (768, "512mb"), (32_768, "26112mb")] {
            let limit = limit_mib << 20;
            for maxmemory in [None, Some(limit)] {
                let warning = risk(limit, maxmemory, true).unwrap();
                assert!(warning.contains(&format!("Set maxmemory to {advised} or less")), "{warning}");
            }
        }
    }

    #[test]
    fn a_node_too_small_for_the_sizing_rule_is_advised_to_grow() {
        for limit in [1, 128 << 20, 129 << 20] {
            assert!(sizing_advice(limit).starts_with("Give it more memory"), "{limit}");
        }
    }

    #[test]
    fn each_threshold_is_reported_once_until_memory_has_been_freed() {
        let mut warned = 0;
        let mut reported = vec![10, 79, 80, 85, 75, 81, 96, 91, 120, 69, 82];
        reported.retain(|percent| is_warning_due(&mut warned, *percent));
        assert_eq!(reported, [80, 96, 82]);
    }
}

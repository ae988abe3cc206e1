//! CPUs, memory and limits, as Linux reports them in /proc and /sys.

use std::fs;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Resource, getrlimit};

use super::Finding;
use crate::output::duration;

/// The server's default connection limit, plus some descriptors for files.
const MIN_OPEN_FILES: u64 = 10_500;

/// Checks the machine. `root` is `/` except in tests.
pub(super) fn inspect(root: &Path) -> Vec<Finding> {
    let read = |path: &str| fs::read_to_string(root.join(path)).ok().map(|text| text.trim().to_owned());
    let cores = thread::available_parallelism().map_or(1, usize::from);
    let mut findings = vec![Finding::new("cores", cores.to_string()).advise(
        cores < 4,
        "use a wait strategy that sleeps (`blocking`): a spinning stage needs a dedicated core",
    )];
    let load = read("proc/loadavg").and_then(|load| load.split(' ').next()?.parse::<f64>().ok());
    findings.extend(load.map(|load| {
        let advice = "other processes are using the cores; `top` shows which";
        Finding::new("load", format!("{load:.1}")).advise(load > cores as f64, advice)
    }));
    let isolated = read("sys/devices/system/cpu/isolated").filter(|list| !list.is_empty());
    findings.extend(isolated.map(|list| Finding::new("isolated cores", list)));
    let governor = read("sys/devices/system/cpu/cpu0/cpufreq/scaling_governor");
    findings.extend(governor.map(|governor| {
        let advice = "cores slow down while idle: `cpupower frequency-set --governor performance`";
        let is_slow = governor != "performance";
        Finding::new("clock rate", governor).advise(is_slow, advice)
    }));
    let quota = read("sys/fs/cgroup/cpu.max").filter(|quota| !quota.starts_with("max"));
    findings.extend(quota.and_then(|quota| {
        let (time, period) = quota.split_once(' ')?;
        let share = time.parse::<f64>().ok()? / period.parse::<f64>().ok()?;
        let advice =
            "threads are throttled for the rest of each period once this quota is used up: raise the limit";
        Some(Finding::new("processor limit", format!("{share:.1} cores")).advise(true, advice))
    }));
    let clock = read("sys/devices/system/clocksource/clocksource0/current_clocksource");
    findings.extend(clock.map(|clock| {
        let is_slow = !["tsc", "kvm-clock", "arch_sys_counter"].contains(&clock.as_str());
        let advice =
            "reading this clock takes a system call: boot with `clocksource=tsc` if the CPU supports it";
        Finding::new("clock", clock).advise(is_slow, advice)
    }));
    let pages = read("sys/kernel/mm/transparent_hugepage/enabled");
    findings.extend(pages.and_then(|pages| {
        let chosen = pages.split(['[', ']']).nth(1)?.to_owned();
        let advice = "large rings can't use huge pages: \
                      `echo madvise > /sys/kernel/mm/transparent_hugepage/enabled`";
        let is_off = chosen == "never";
        Some(Finding::new("huge pages", chosen).advise(is_off, advice))
    }));
    findings.extend(read("proc/swaps").map(|swaps| {
        let advice = "parts of a ring may be swapped out: `swapoff --all`, or `vm.swappiness=1`";
        // The first line is a header.
        let is_on = swaps.lines().count() > 1;
        Finding::new("swap", if is_on { "on" } else { "off" }).advise(is_on, advice)
    }));
    findings.push(open_files());
    #[cfg(target_os = "linux")]
    findings.push(real_time_priority());
    #[cfg(not(target_os = "linux"))]
    findings.push(Finding::new("load, clocks, pages, priority", "checked only on Linux"));
    findings.push(wake_up());
    findings
}

fn open_files() -> Finding {
    let files = getrlimit(Resource::Nofile).current;
    let found = files.map_or_else(|| "no limit".to_owned(), |files| files.to_string());
    let advice = "a server with 10,000 connections needs more open files: `ulimit -n 65536`, or \
                  `LimitNOFILE=65536` in the systemd unit";
    Finding::new("open files", found).advise(files.is_some_and(|files| files < MIN_OPEN_FILES), advice)
}

#[cfg(target_os = "linux")]
fn real_time_priority() -> Finding {
    let priority = getrlimit(Resource::Rtprio).current.unwrap_or(99);
    let is_refused = priority == 0 && !rustix::process::geteuid().is_root();
    let advice =
        "the setting `priority` needs a limit above 0: `LimitRTPRIO=50`, or /etc/security/limits.conf";
    let found = if is_refused { "not allowed" } else { "allowed" };
    Finding::new("real-time priority", found).advise(is_refused, advice)
}

/// Measures how late a sleeping thread wakes up.
fn wake_up() -> Finding {
    let (asked, mut late) = (Duration::from_micros(200), vec![]);
    for _ in 0..500 {
        let begun = Instant::now();
        thread::sleep(asked);
        late.push(begun.elapsed().saturating_sub(asked));
    }
    late.sort();
    let (middle, worst) = (late[250].as_secs_f64(), late[495].as_secs_f64());
    let advice = "sleeping stages wake up late: use a wait strategy that spins, on a dedicated core";
    Finding::new("wake-up", format!("{}, 1 in 100 {}", duration(middle), duration(worst)))
        .advise(worst > 0.001, advice)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_that_cost_latency_have_advice_and_others_have_none() {
        let root = tempfile::tempdir().expect("a directory");
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().expect("a directory")).expect("created");
            fs::write(path, text).expect("written");
        };
        let found = |part: &str| {
            let all = inspect(root.path());
            let found = all.into_iter().find(|finding| finding.part == part).expect(part);
            (found.found, found.advice.is_some())
        };
        write("sys/devices/system/cpu/cpu0/cpufreq/scaling_governor", "powersave\n");
        write("sys/fs/cgroup/cpu.max", "150000 100000\n");
        write("sys/devices/system/clocksource/clocksource0/current_clocksource", "tsc\n");
        write("sys/kernel/mm/transparent_hugepage/enabled", "always madvise [never]\n");
        write("proc/swaps", "Filename Type Size\n");
        assert_eq!(found("clock rate"), ("powersave".to_owned(), true));
        assert_eq!(found("processor limit"), ("1.5 cores".to_owned(), true));
        assert_eq!(found("clock"), ("tsc".to_owned(), false));
        assert_eq!(found("huge pages"), ("never".to_owned(), true));
        assert_eq!(found("swap"), ("off".to_owned(), false));
    }
}

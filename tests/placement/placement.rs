//! Where threads run: chosen cores, priorities and huge pages, and the plan that reports them.

#[cfg(target_os = "linux")]
use std::sync::{Arc, Mutex};

use crate::common::{Locked, Publishing, drop_and_join, start_built, within};
use disruptor_pipeline::dynamic::{Builder, Stage};
use disruptor_pipeline::{RunError, SpawnError, Warning, disruptor};
#[cfg(target_os = "linux")]
use disruptor_pipeline::{RunPlan, Scheduling};

/// Returns a line of the calling thread's status in `/proc`.
#[cfg(target_os = "linux")]
fn status(line: &str) -> String {
    let status = std::fs::read_to_string("/proc/thread-self/status").expect("Linux");
    let line = status.lines().find_map(|text| text.strip_prefix(line)).expect("Linux reports it");
    line.trim_start_matches(':').trim().to_owned()
}

/// Returns the cores that the calling thread may run on.
#[cfg(target_os = "linux")]
fn mask() -> Vec<usize> {
    crate::common::cores(&status("Cpus_allowed_list"))
}

/// Returns the calling thread's scheduling policy, as Linux numbers it, and its real-time priority.
#[cfg(target_os = "linux")]
fn scheduled() -> (u32, u32) {
    let stat = std::fs::read_to_string("/proc/thread-self/stat").expect("Linux");
    // The name is in parentheses and may contain any character.
    let (_, fields) = stat.rsplit_once(") ").expect("Linux");
    let fields: Vec<_> = fields.split(' ').collect();
    let number = |field: usize| fields[field - 3].trim().parse().expect("a number");
    (number(41), number(40))
}

/// What each stage has reported about its thread.
#[cfg(target_os = "linux")]
#[derive(Clone, Default)]
struct Reports(Arc<Mutex<Vec<(&'static str, String)>>>);

#[cfg(target_os = "linux")]
impl Reports {
    fn report(&self, stage: &'static str, what: impl ToString) {
        self.0.locked().push((stage, what.to_string()));
    }

    fn all(&self) -> Vec<(&'static str, String)> {
        let mut all = self.0.locked().clone();
        all.sort_unstable();
        all
    }
}

#[test]
fn the_run_plan_has_one_row_for_each_thread() {
    within("plan", || {
        fn work(_: &u64, _: i64, _: bool) {}
        let (journal, audit, business) = (work, work, work);
        let pipeline = disruptor! {
            event: u64;
            ring: 64;
            name: "orders";
            wait: Yielding;
            journal { batch: 16 } = journal;
            work { wait: Blocking, batch: 64 } = work;
            business {
                wait: PhasedBackoff::before(disruptor_pipeline::wait::Blocking::default()),
                name: "last"
            } = business;
            < journal + audit -> [work; 2] -> business > < journal -> business >
        };
        let (producer, running) = pipeline.spawn().expect("it starts");
        let told = "\
orders: 4 threads, a ring of 64
stages           thread          core  scheduling  wait                     after     batch
journal + audit  orders/journal     -  ordinary    Yielding                 producer     16
work[0]          orders/work[0]     -  ordinary    Blocking                 audit         -
work[1]          orders/work[1]     -  ordinary    Blocking                 audit         -
business         last               -  ordinary    PhasedBackoff<Blocking>  work          -
";
        assert_eq!(running.plan().to_string(), told);
        assert_eq!(running.plan(), running.monitor().plan());
        assert_eq!(producer.monitor().plan().threads[0].stages, ["journal", "audit"]);
        drop_and_join(producer, running);
    });
}

/// Runs the test with this name in a process of its own, in which no other test takes cores.
#[cfg(target_os = "linux")]
fn alone(name: &str, test: impl FnOnce() + Send + 'static) {
    if std::env::var_os("ALONE").is_some() {
        return within("automatic cores", test);
    }
    let mut child = std::process::Command::new(std::env::current_exe().expect("this program"));
    let output = child.args(["--exact", &format!("placement::{name}")]).env("ALONE", "1").output();
    let said = String::from_utf8(output.expect("it starts").stdout).expect("text");
    assert!(said.contains("test result: ok. 1 passed"), "{said}");
}

#[test]
#[cfg(target_os = "linux")]
fn auto_cores_avoids_the_cores_of_other_pipelines_while_they_run() {
    alone("auto_cores_avoids_the_cores_of_other_pipelines_while_they_run", || {
        let start = |core: Option<usize>| {
            let pipeline = disruptor! { event: u64; wait: Blocking; work(&*) = |_| {}; < work > };
            let pipeline = if core.is_some() { pipeline.cores(core) } else { pipeline.auto_cores() };
            pipeline.spawn().expect("it starts")
        };
        let all = mask();
        let automatic: Vec<_> = (0..=all.len()).map(|_| start(None)).collect();
        let plans: Vec<_> = automatic.iter().map(|(_, running)| running.plan()).collect();
        for (at, plan) in plans.iter().enumerate() {
            let core = plan.threads[0].core;
            assert!(
                core.is_none() || plans[..at].iter().all(|other| other.threads[0].core != core),
                "{plan}"
            );
            assert_eq!(plan.warnings.is_empty(), core.is_some(), "{plan}");
        }
        let named: Vec<_> = all.iter().map(|core| start(Some(*core))).collect();
        let end = |(producer, running): (_, disruptor_pipeline::Running<_>)| {
            drop_and_join(producer, running);
        };
        automatic.into_iter().for_each(end);
        // Isolated cores aren't in the mask, and stay free.
        let chosen = || start(None).1.plan().threads[0].core.filter(|core| all.contains(core));
        assert_eq!(chosen(), None, "named cores are taken, too");
        named.into_iter().for_each(end);
        assert!(all.len() == 1 || start(None).1.plan().threads[0].core.is_some(), "the cores are free again");
    });
}

/// Starts four stages with `auto_cores`. Returns the plan, the cores that each thread reported, and the
/// number of usable cores.
#[cfg(target_os = "linux")]
fn start_four_stages_on_auto_cores() -> (Arc<RunPlan>, Vec<(&'static str, String)>, usize) {
    let said = Reports::default();
    let [a, b, c, d] = std::array::from_fn(|_| said.clone());
    let pipeline = disruptor! {
        event: u64;
        wait: Blocking;
        a(sequence) { start: move |_| a.report("a", status("Cpus_allowed_list")) } = |_| {};
        b(sequence) { start: move |_| b.report("b", status("Cpus_allowed_list")) } = |_| {};
        c(sequence) { start: move |_| c.report("c", status("Cpus_allowed_list")) } = |_| {};
        d(sequence) { start: move |_| d.report("d", status("Cpus_allowed_list")) } = |_| {};
        < a -> (b, c) -> d >
    };
    let (mut producer, running) = pipeline.auto_cores().spawn().expect("it never fails");
    let plan = running.plan();
    producer.publish_blank();
    drop_and_join(producer, running);
    (plan, said.all(), mask().len())
}

#[test]
#[cfg(target_os = "linux")]
fn auto_cores_pins_each_thread_to_its_own_core_and_warns_of_unpinned_threads() {
    alone("auto_cores_pins_each_thread_to_its_own_core_and_warns_of_unpinned_threads", || {
        let (plan, said, usable) = start_four_stages_on_auto_cores();
        let mut pinned: Vec<_> = plan.threads.iter().filter_map(|thread| thread.core).collect();
        for (thread, (stage, cores)) in plan.threads.iter().zip(&said) {
            assert_eq!(thread.stages, [*stage]);
            if let Some(core) = thread.core {
                assert_eq!(*cores, core.to_string(), "{plan}");
            }
        }
        pinned.sort_unstable();
        pinned.dedup();
        // One core is reserved for the producer.
        let expected = 4.min(usable - 1);
        assert!(pinned.len() >= expected, "{plan}");
        let left: Vec<_> = plan.threads.iter().filter(|thread| thread.core.is_none()).collect();
        assert_eq!(pinned.len() + left.len(), 4, "no core was given twice: {plan}");
        let unpinned: Vec<_> = left.iter().map(|thread| thread.thread.clone()).collect();
        let warned = Warning::TooFewCores { threads: 4, cores: pinned.len(), unpinned };
        assert_eq!(plan.warnings, if left.is_empty() { vec![] } else { vec![warned] });
    });
}

#[test]
#[cfg(target_os = "linux")]
fn auto_cores_from_a_pinned_thread_uses_all_other_cores() {
    alone("auto_cores_from_a_pinned_thread_uses_all_other_cores", || {
        let all = mask();
        for core in [all[0], all[all.len() - 1]] {
            let free = all.clone();
            // The outer pipeline pins its stage, and that stage starts the inner pipeline from a pinned
            // thread.
            let outer = disruptor! {
                event: u64;
                outer(sequence) { core: core } = move |_| {
                    assert_eq!(mask(), [core]);
                    let (plan, said, _) = start_four_stages_on_auto_cores();
                    assert!(plan.threads.iter().all(|thread| thread.core != Some(core)), "{plan}");
                    let pinned = plan.threads.iter().filter(|thread| thread.core.is_some()).count();
                    assert!(pinned >= 4.min(free.len() - 1), "{plan}");
                    // Unpinned threads must not inherit the affinity of the producer's thread.
                    for (_, cores) in said {
                        assert!(free.len() == 1 || cores != core.to_string(), "{plan}");
                    }
                };
                < outer >
            };
            outer
                .run(|producer| producer.publish(|_| {}).map(drop))
                .expect("no stage fails")
                .0
                .expect("open");
        }
    });
}

#[test]
#[cfg(target_os = "linux")]
fn the_plan_warns_of_threads_that_inherit_the_callers_pin() {
    within("inherited pin", || {
        let all = mask();
        let core = all[0];
        let outer = disruptor! {
            event: u64;
            outer(sequence) { core: core } = move |_| {
                let (a, b) = (|_: &u64, _: i64, _: bool| {}, |_: &u64, _: i64, _: bool| {});
                let inner = disruptor! { event: u64; b { core: core } = b; < a -> b > };
                let (producer, running) = inner.spawn().expect("it starts");
                let warned = Warning::CallerIsPinned { core, threads: vec!["a".to_owned()] };
                assert_eq!(running.plan().warnings, if all.len() == 1 { vec![] } else { vec![warned] });
                drop((producer, running));
            };
            < outer >
        };
        outer.run(|producer| producer.publish(|_| {}).map(drop)).expect("no stage fails").0.expect("open");
    });
}

#[test]
#[cfg(target_os = "linux")]
fn a_priority_is_set_or_the_plan_reports_its_refusal() {
    within("priority", || {
        let said = Reports::default();
        let [a, b] = std::array::from_fn(|_| said.clone());
        let pipeline = disruptor! {
            event: u64;
            wait: Blocking;
            a(sequence) { start: move |_| a.report("a", format!("{:?}", scheduled())) } = |_| {};
            b(sequence) { start: move |_| b.report("b", format!("{:?}", scheduled())) } = |_| {};
            < a -> b >
        };
        let (producer, running) = pipeline.priority(7).spawn().expect("it starts in any case");
        let plan = running.plan();
        drop_and_join(producer, running);
        for (thread, (_, said)) in plan.threads.iter().zip(said.all()) {
            let told = if thread.scheduling == Scheduling::Fifo(7) { "(1, 7)" } else { "(0, 0)" };
            assert_eq!(said, told, "{plan}");
        }
        match plan.warnings.as_slice() {
            [] => {
                assert!(plan.threads.iter().all(|thread| thread.scheduling == Scheduling::Fifo(7)), "{plan}")
            }
            [Warning::PriorityRefused { priority: 7, threads, .. }] => {
                assert_eq!(threads, &["a", "b"], "{plan}");
                assert!(
                    plan.threads.iter().all(|thread| thread.scheduling == Scheduling::Ordinary),
                    "{plan}"
                );
            }
            other => panic!("{other:?}"),
        }
        // The producer runs on the user's thread, whose priority must not change.
        assert_eq!(scheduled().1, 0);
    });
}

#[test]
fn a_priority_out_of_range_is_an_error() {
    for priority in [0, 100] {
        let a = |_: &u64, _: i64, _: bool| {};
        let pipeline = disruptor! { event: u64; < a > };
        let Err(RunError::Spawn(error)) = pipeline.priority(priority).run(|_| ()) else {
            panic!("{priority}")
        };
        assert_eq!(error.to_string(), format!("there is no real-time priority {priority}: choose 1 to 99"));
        assert!(matches!(error, SpawnError::NoSuchPriority { .. }));
    }
}

#[test]
fn huge_pages_are_used_or_the_plan_reports_their_refusal() {
    within("huge pages", || {
        let sum = |slots: &mut u64, event: &[u64; 128]| *slots += event.iter().sum::<u64>();
        let mut total = 0;
        let pipeline = disruptor! {
            event: [u64; 128] = [1; 128];
            // The ring's size is 16 MiB.
            ring: 1 << 14;
            add(&*, sequence) = |event, _sequence| sum(&mut total, event);
            < add >
        };
        let (plan, _) = pipeline
            .huge_pages(true)
            .run(|producer| {
                for _ in 0..(1 << 14) + 5 {
                    producer.publish_blank();
                }
                producer.monitor().plan()
            })
            .expect("it starts in any case");
        assert_eq!(total, 128 * ((1 << 14) + 5), "every slot was filled");
        let bytes = plan.huge_bytes.expect("they were asked for");
        match plan.warnings.as_slice() {
            [] => assert!(bytes >= 14 << 20 && bytes % (1 << 16) == 0, "{plan}"),
            [Warning::HugePagesRefused { reason }] => {
                assert!(!reason.is_empty() && bytes < 16 << 20, "{plan}")
            }
            other => panic!("{other:?}"),
        }
        let told = format!("pipeline: 1 thread, a ring of 16384, {} KiB on huge pages", bytes >> 10);
        assert_eq!(plan.to_string().lines().next(), Some(told.as_str()));
    });
}

#[test]
fn a_built_pipeline_can_have_huge_pages() {
    within("huge pages of a built pipeline", || {
        // The ring's size is 16 MiB.
        let mut builder = Builder::single(1 << 14, || [1_u64; 128]);
        let add = |event: &[u64; 128], _: i64, _: bool| assert_eq!(event.iter().sum::<u64>(), 128);
        builder.huge_pages(true).handle_events_with([Stage::new("add", add)]);
        let (mut producer, running) = start_built(builder);
        for _ in 0..1 << 14 {
            producer.publish_blank();
        }
        let plan = running.plan();
        let (bytes, has_warning) = (plan.huge_bytes.expect("they were asked for"), !plan.warnings.is_empty());
        assert!(bytes >= 14 << 20 || has_warning, "{plan}");
        drop_and_join(producer, running);
    });
}

#[test]
fn the_plan_omits_settings_that_were_not_requested() {
    let a = |_: &u64, _: i64, _: bool| {};
    let (producer, running) = disruptor! { event: u64; < a > }.spawn().expect("it starts");
    let plan = running.plan();
    assert_eq!((plan.huge_bytes, plan.threads[0].core, plan.threads[0].batch), (None, None, None));
    drop_and_join(producer, running);
}

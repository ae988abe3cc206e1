//! Engines that take settings from a file.

use std::sync::mpsc::channel;

use disruptor_engine::config::EngineConfig;
use disruptor_engine::{AgentOptions, Engine, EngineBuilder};
use testkit::{LONG, within};

fn engine(config: &str) -> EngineBuilder<u64> {
    let config = EngineConfig::parse("engine.toml", config.as_bytes()).expect(config);
    Engine::builder().config(config)
}

fn idle(name: &str) -> AgentOptions<u64> {
    AgentOptions::stateless(name, |_: &u64, _| Ok(()))
}

/// Returns the cores on which the calling thread may run, as Linux lists them.
#[cfg(target_os = "linux")]
fn allowed_cores() -> String {
    let status = std::fs::read_to_string("/proc/thread-self/status").expect("Linux");
    let line = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:")).expect(
        "Linux \
    reports it",
    );
    line.trim().to_owned()
}

#[cfg(target_os = "linux")]
#[test]
fn agents_run_on_the_cores_that_the_file_names() {
    within("agents run on the cores that the file names", || {
        let allowed = allowed_cores();
        let core = allowed.split(['-', ',']).next().expect("there is one").to_owned();
        let (sender, seen) = channel();
        let agent = AgentOptions::stateless("risk", move |_: &u64, _| Ok(sender.send(allowed_cores())?));
        // The agent's own table overrides `defaults`, and both override the settings in the program.
        let config = format!(
            "huge_pages = true\n[defaults]\ncores = \"{core}\"\n[agents.risk]\nattempts = \
        2\n"
        );
        let mut engine = engine(&config).agent(agent.cores([1 << 20])).start().expect("started");
        let _ = engine.publisher().publish(1).expect("published");
        assert_eq!(seen.recv_timeout(LONG).expect("it comes"), core);
        engine.stop(LONG).expect("nobody is busy");
    });
}

#[test]
fn a_file_sets_how_often_a_message_may_fail() {
    within("a file sets how often a message may fail", || {
        let (sender, letters) = channel();
        let agent = AgentOptions::stateless("risk", |_: &u64, _| Err("never".into())).on_dead_letter(
            move |message, _| {
                let _ = sender.send(*message);
            },
        );
        let mut engine = engine("[agents.risk]\nattempts = 1").agent(agent).start().expect("started");
        let _ = engine.publisher().publish(7).expect("published");
        assert_eq!(letters.recv_timeout(LONG), Ok(7));
        assert_eq!(engine.agents()[0].errors, 1);
        engine.stop(LONG).expect("nobody is busy");
    });
}

#[test]
fn mistakes_of_file_and_program_together_have_their_lines() {
    let start = |config: &str| match engine(config).agent(idle("risk")).agent(idle("audit")).start() {
        Ok(_) => panic!("{config}"),
        Err(error) => error,
    };
    let expected = "engine.toml:3:9: the program has no agent `riks`\nhelp: write `risk`";
    assert_eq!(start("ring = 8\n\n[agents.riks]\nattempts = 2").to_string(), expected);
    let error = start("[agents.risk]\ncores = 9999").to_string();
    assert!(
        error.starts_with("engine.toml:2:9: there is no core 9999: the cores of this machine are"),
        "{error}"
    );
    let error = start("cores = 0").to_string();
    assert!(error.contains("`audit`") && error.contains("no core is left"), "{error}");
}

#[test]
fn impossible_values_and_keys_of_other_engines_are_explained() {
    let error = |text: &str| EngineConfig::parse("engine.yaml", text.as_bytes()).expect_err(text).to_string();
    let text = "ring: 1000\npriority: 100\nstream: {segment_size: 5 KiB}\ndefaults:\n  attempts: 0\n  \
    min_backoff: 1 \
                s\n  max_backoff: 1 ms";
    let expected = "\
engine.yaml:1:7: a ring can't have 1000 slots
help: choose a power of two, such as 1024
engine.yaml:2:11: there is no real-time priority 100
help: choose 1 to 99
engine.yaml:5:13: a message needs at least one attempt
help: choose 1 or more
engine.yaml:7:16: `max_backoff` (1 ms) is shorter than `min_backoff` (1 s)
help: swap them
engine.yaml:3:24: the segment size can't be 5 KiB
help: choose a multiple of 4 KiB, up to 1 GiB";
    assert_eq!(error(text), expected);
    for (key, reason) in [
        ("buffer_pools: 3", "allocated once"),
        ("prefetchDistance: 3", "the CPU prefetches it"),
        ("time-slice: 5 ms", "the OS schedules"),
        ("processors: {}", "write `agents`"),
        ("rign: 8", "write `ring`"),
    ] {
        assert!(error(key).contains(reason), "{}", error(key));
    }
}

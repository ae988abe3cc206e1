use std::collections::BTreeSet;

use clap::CommandFactory;

use super::{Action, Scenario, Setup, generate, shrink};

#[test]
fn seeds_draw_every_step_and_every_option() {
    let mut words = BTreeSet::new();
    for seed in 0..1000 {
        let text = generate(seed, &["bank", "fees", "ledger"].map(str::to_owned)).to_string();
        words.extend(text.split_whitespace().map(|word| word.trim_start_matches("--").to_owned()));
    }
    let steps = Action::command();
    let setup = Setup::command();
    let options = steps.get_subcommands().chain([&setup]).flat_map(|it| it.get_arguments());
    let names = steps.get_subcommands().map(|it| it.get_name()).chain(options.filter_map(|it| it.get_long()));
    assert_eq!(names.filter(|name| !words.contains(*name)).collect::<Vec<_>>(), [""; 0]);
}

#[test]
fn a_file_as_people_save_it_is_the_same_scenario() {
    let clean = Scenario::parse("cluster --seed 2\nkill a --for 1s\n");
    assert_eq!(Scenario::parse("\u{feff}# why\r\n\r\n cluster\t--seed  2 \r\nkill a --for 1s # note"), clean);
    assert!(clean.is_ok());
}

#[test]
fn an_error_names_its_line_and_its_cause() {
    for (text, expected) in [
        ("", "it is empty"),
        ("kill a", "line 1: a scenario begins"),
        ("cluster --servers 2", "possible values: 1, 3, 4, 5, 6, 7"),
        ("cluster\n\nkil a", "line 3: error: unrecognized subcommand 'kil'"),
        ("cluster\nkill n1", "letters from `a` to `i`"),
        ("cluster\nwait 1s | 5ms wipe a", "`wipe a` can't interrupt"),
        ("cluster\nwait 1s | kill a", "the delay `kill`"),
    ] {
        let error = Scenario::parse(text).expect_err(text);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn shrinking_keeps_only_what_the_failure_needs() {
    let text = "cluster --seed 9 --stalls --routes all --archive
        burst 3\nkill a\nwait 1s\nbackup b | 5ms pause c\nsettle\nwipe c | 1s power a\nwait 2s";
    let needed = ["--routes", "kill a", "backup b", "wipe c | 1s power a"];
    let fails = |scenario: &Scenario| needed.iter().all(|part| scenario.to_string().contains(part));
    let shrunk = shrink(Scenario::parse(text).expect("valid"), fails);
    assert_eq!(shrunk.to_string(), "cluster --seed 9 --routes all\nkill a\nbackup b\nwipe c | 1s power a\n");
}

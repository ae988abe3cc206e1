//! `disruptor run` and `disruptor test`: pipelines without a server.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use testkit::within;

const ORDERS: &str = "name: orders
flow: < check -> hide >
stages:
  check: {filter: .quantity > 0}
  hide: {map: del(.card)}
examples:
- name: orders without a quantity are refused
  given: [{quantity: 5, card: 1}, {quantity: 0}]
  passes: {check: [{quantity: 5, card: 1}], hide: [{quantity: 5}]}
  rejects: {check: [doesn't let it pass]}
";

/// Runs the CLI in a directory, with this standard input.
fn disruptor(directory: &Path, arguments: &[&str], input: &[u8]) -> (i32, String, String) {
    let mut child = Command::new(env!("CARGO_BIN_EXE_disruptor"))
        .args(arguments)
        .current_dir(directory)
        .env("NO_COLOR", "1")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("started");
    // The CLI stops reading at the first error.
    let _ = child.stdin.take().expect("piped").write_all(input);
    let Output { status, stdout, stderr } = child.wait_with_output().expect("ended");
    let text = |bytes| String::from_utf8(bytes).expect("UTF-8");
    (status.code().expect("no signal"), text(stdout), text(stderr))
}

#[test]
fn run_passes_the_standard_input_through_the_stages() {
    within("`run` passes the standard input through the stages", || {
        let scratch = tempfile::tempdir().expect("a directory");
        std::fs::write(scratch.path().join("orders.yaml"), ORDERS).expect("written");
        let run = |more: &[&str], input: &[u8]| {
            disruptor(scratch.path(), &[&["run", "orders.yaml"], more].concat(), input)
        };
        let orders = "{\"quantity\":5,\"card\":1}\n{\"quantity\":0}\n{\"quantity\":7}";
        let passed = (0, "{\"quantity\":5}\n{\"quantity\":7}\n".to_owned(), String::new());
        assert_eq!(run(&[], orders.as_bytes()), passed);
        let array = format!("\u{feff}[{}]", orders.replace('\n', ","));
        let utf16: Vec<u8> = array.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(run(&[], &utf16), passed);
        assert_eq!(run(&["--after", "check"], orders.as_bytes()).1.lines().next(), orders.lines().next());

        let (code, out, error) = run(&[], b"{\"quantity\":5}\n{\"quantity\":}\n");
        assert_eq!((code, &out[..]), (2, "{\"quantity\":5}\n"));
        assert!(error.contains("standard input: line 2, column 13: this isn't JSON"), "{error}");
        let (code, out, error) = run(&["--after", "chek"], b"");
        assert_eq!((code, &out[..]), (2, ""));
        assert!(error.contains("choose from `journal`, `check`, `hide`"), "{error}");
    });
}

#[test]
fn run_reads_files_and_goes_on_there_the_next_time() {
    within("`run` reads files, and goes on there the next time", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let file = |name: &str, text: &str| std::fs::write(scratch.path().join(name), text).expect("written");
        file("orders.toml", "name = 'orders'\n[inputs]\nday.file = { path = 'day.csv' }\n");
        file("day.csv", "side;price\r\nsell;1,5\r\n");
        let run = || disruptor(scratch.path(), &["run", "orders.toml", "--data", "data"], b"");
        assert_eq!(run(), (0, "{\"side\":\"sell\",\"price\":1.5}\n".to_owned(), String::new()));
        file("day.csv", "side;price\r\nsell;1,5\r\nbuy;2\r\n");
        assert_eq!(run(), (0, "{\"side\":\"buy\",\"price\":2}\n".to_owned(), String::new()));
        assert_eq!(run(), (0, String::new(), String::new()));
    });
}

#[test]
fn run_sends_events_between_the_pipelines_of_a_configuration() {
    within("`run` sends events between the pipelines of a configuration", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let text = "allow: {programs: {upper: [tr, a-z, A-Z]}}
pipelines:
- name: orders
  flow: < large >
  stages: {large: {route: {to: large, when: .n > 1}}}
- name: large
  stages: {save: {file: {}}}
";
        std::fs::write(scratch.path().join("all.yaml"), text).expect("written");
        let arguments = ["run", "all.yaml", "--data", "data"];
        let (code, out, error) = disruptor(scratch.path(), &arguments, b"{\"n\":1}\n{\"n\":2}\n");
        assert_eq!((code, &out[..], &error[..]), (0, "", ""));
        let saved = scratch.path().join("data/large/files/save/00000000000000000000.ndjson");
        let saved = std::fs::read_to_string(saved).expect("written");
        assert!(saved.lines().count() == 1 && saved.contains("\"data\":{\"n\":2}"), "{saved}");
    });
}

#[test]
fn run_reports_events_on_which_a_stage_gave_up() {
    within("`run` reports events on which a stage gave up", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let text = "name = 'orders'\nstages.next.map = '.n + 1'\n";
        std::fs::write(scratch.path().join("orders.toml"), text).expect("written");
        let (code, out, error) =
            disruptor(scratch.path(), &["run", "orders.toml"], b"{\"n\":1}\n{\"n\":[]}\n");
        assert_eq!((code, &out[..]), (1, "2\n"));
        assert!(error.contains("orders/next: event 1: ") && error.contains("{\"n\":[]}"), "{error}");
    });
}

#[test]
fn test_shows_what_is_different_and_sends_nothing() {
    within("`test` shows what is different, and sends nothing", || {
        let scratch = tempfile::tempdir().expect("a directory");
        let file = |name: &str, text: &str| std::fs::write(scratch.path().join(name), text).expect("written");
        file("right.yaml", ORDERS);
        let (code, out, error) = disruptor(scratch.path(), &["test", "right.yaml"], b"");
        let name = "orders: orders without a quantity are refused\n";
        assert_eq!((code, out, &error[..]), (0, format!("ok      {name}"), "1 example as expected\n"));

        // Add a webhook that can't work: nothing listens at its URL, and the URL isn't an allowed target.
        // `disruptor test` must not call it.
        let wrong = ORDERS
            .replace("check -> hide >", "check -> hide -> notify >")
            .replace("examples:", "  notify: {http: {url: 'http://127.0.0.1:9/'}}\nexamples:")
            .replace("hide: [{quantity: 5}]", "hide: [{quantity: 6}], notify: [{quantity: 5}]");
        file("wrong.yaml", &wrong);
        let (code, out, error) = disruptor(scratch.path(), &["test", "wrong.yaml"], b"");
        let expected = format!(
            "differs {name}  hide passes:\n    - {{\"quantity\":6}}\n    + {{\"quantity\":5}}\n    \
             (- expected, + found)\n"
        );
        assert_eq!((code, out), (1, expected), "{error}");

        file("mistake.yaml", &ORDERS.replace("passes: {check", "passes: {chek"));
        let (code, _, error) = disruptor(scratch.path(), &["test", "mistake.yaml"], b"");
        assert_eq!(code, 2);
        assert!(error.contains("mistake.yaml:9:12: there is no stage `chek`"), "{error}");
    });
}

#[test]
fn a_definition_without_a_name_is_not_mistaken_for_a_configuration() {
    let scratch = tempfile::tempdir().expect("a directory");
    std::fs::write(scratch.path().join("a.yaml"), ORDERS.replacen("name: orders\n", "", 1)).expect("written");
    for command in ["run", "test"] {
        let (code, _, errors) = disruptor(scratch.path(), &[command, "a.yaml"], b"");
        assert!(code == 2 && errors.contains("the key `name` is missing"), "{errors}");
    }
}

//! `disruptor top` in a terminal.
#![cfg(target_os = "linux")]

use std::io::{Read, Write};
use std::net::TcpListener;
use std::num::NonZero;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use crate::common::{PROGRAM, Server};
use pty_process::Size;
use pty_process::blocking::{Command, Pty, open};
use serde_json::json;
use vt100::{Color, Parser};

/// Starts a server whose pipeline has four stages. The third is a webhook to a listener that never responds.
fn start_with_slow_stage() -> (Server, TcpListener) {
    let silent = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let target = silent.local_addr().expect("an address").to_string();
    let server = Server::with_config("config.json", json!({"allow": {"targets": [target]}}).to_string());
    let definition = json!({
        "name": "orders",
        "flow": "< journal -> check -> enrich -> score -> store >",
        "stages": {
            "check": {"filter": ".quantity >= 0"},
            "enrich": {"map": ".total = .quantity * .price"},
            "score": {"http": {"url": format!("http://{target}/")}},
            "store": {"file": {}},
        },
    });
    server.run("pipeline delete orders --yes");
    server.define(definition.to_string().as_bytes());
    (server, silent)
}

struct Terminal {
    pty: Arc<Pty>,
    screen: Arc<Mutex<Parser>>,
    program: std::process::Child,
}

impl Terminal {
    fn start(server: &Server, rows: u16, columns: u16, variable: (&str, &str)) -> Self {
        let (pty, pts) = open().expect("a terminal");
        pty.resize(Size::new(rows, columns)).expect("resized");
        let program = Command::new(PROGRAM)
            .args(["top", "--interval", "0.3", "--backlog", "500", "--url", &server.url])
            .env("TERM", "xterm-256color")
            .env_remove("NO_COLOR")
            .env(variable.0, variable.1)
            .spawn(pts)
            .expect("the program");
        let count = |number| NonZero::new(number).expect("not zero");
        let parser = Parser::new(count(rows), count(columns), 0);
        let (pty, screen) = (Arc::new(pty), Arc::new(Mutex::new(parser)));
        let (source, shown) = (Arc::clone(&pty), Arc::clone(&screen));
        thread::spawn(move || {
            let mut bytes = [0; 4096];
            // Reading fails once the CLI has exited.
            while let Ok(length @ 1..) = (&*source).read(&mut bytes) {
                shown.lock().expect("no panic").process(&bytes[..length]);
            }
        });
        Self { pty, screen, program }
    }

    fn press(&self, key: &str) {
        (&*self.pty).write_all(key.as_bytes()).expect("sent");
    }

    /// Waits until the screen has these texts, and returns it.
    #[track_caller]
    fn wait_for(&self, texts: &[&str]) -> String {
        let begun = Instant::now();
        loop {
            let shown = self.screen.lock().expect("no panic").screen().contents();
            if texts.iter().all(|text| shown.contains(text)) {
                return shown;
            }
            assert!(begun.elapsed() < Duration::from_secs(60), "{texts:?} isn't in\n{shown}");
            thread::sleep(Duration::from_millis(20));
        }
    }
}

#[test]
fn the_slow_stage_among_several_is_marked_on_small_and_large_terminals() {
    let (server, _silent) = start_with_slow_stage();
    server.run("event generate orders --rate 100000 --count 600");
    for (rows, columns) in [(24, 80), (50, 160)] {
        let mut terminal = Terminal::start(&server, rows, columns, ("A", "B"));
        let shown = terminal.wait_for(&["! orders/score: ", "LATENCY", "q quit", "s sort"]);
        let marked = shown.lines().find(|line| line.starts_with("! "));
        assert!(marked.is_some_and(|line| line.contains("score")), "{shown}");
        assert!(shown.lines().all(|line| line.chars().count() <= columns.into()), "{shown}");
        terminal.press("s");
        terminal.wait_for(&["now by name"]);
        terminal.press("q");
        assert!(terminal.program.wait().expect("its end").success());
    }
}

#[test]
fn no_color_turns_colours_off() {
    let (server, _silent) = start_with_slow_stage();
    server.run("pipeline stop orders");
    let colours = |variable| {
        let mut terminal = Terminal::start(&server, 24, 80, variable);
        terminal.wait_for(&["stages were stopped"]);
        let parser = terminal.screen.lock().expect("no panic");
        let cells = (0..24).flat_map(|row| (0..80).map(move |column| (row, column)));
        let is_coloured = |(row, column)| {
            parser.screen().cell(row, column).is_some_and(|it| it.fgcolor() != Color::Default)
        };
        let count = cells.filter(|place| is_coloured(*place)).count();
        drop(parser);
        terminal.press("q");
        terminal.program.wait().expect("its end");
        count
    };
    assert!(colours(("A", "B")) > 0);
    assert_eq!(colours(("NO_COLOR", "1")), 0);
}

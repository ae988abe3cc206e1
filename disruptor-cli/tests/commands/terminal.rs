//! `disruptor top` in a terminal.
#![cfg(target_os = "linux")]

use std::io::{Read, Write};
use std::num::NonZero;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use crate::common::{PROGRAM, Server};
use pty_process::Size;
use pty_process::blocking::{Command, Pty, open};
use vt100::{Color, Parser};

/// Four stages, of which the third takes a while for each event.
const SLOW: &[u8] =
    br#"{"name": "orders", "flow": "< journal -> check -> enrich -> score -> store >", "stages": {
    "check": {"filter": ".quantity >= 0"}, "enrich": {"map": ".total = .quantity * .price"},
    "score": {"map": "([range(20000)] | length) as $n | .score = $n"}, "store": {"file": {}}}}"#;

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
            .args(["top", "--every", "0.3", "--backlog", "500", "--url", &server.url])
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
    let server = Server::start();
    server.run(&["pipeline", "delete", "orders", "--yes"]);
    assert!(server.feed(&["pipeline", "create", "--file", "-"], SLOW).status.success());
    // Too much for `score`, and little for the other stages even on a busy machine.
    let rate = if cfg!(debug_assertions) { "300" } else { "2000" };
    let mut load =
        server.command(&["event", "generate", "orders", "--rate", rate]).spawn().expect("the program");
    for (rows, columns) in [(24, 80), (50, 160)] {
        let mut terminal = Terminal::start(&server, rows, columns, ("A", "B"));
        let shown = terminal.wait_for(&["! orders/score: score is", "LATENCY", "q quit", "s sort"]);
        // On a busy machine, writing files may be slow, too.
        let marked = shown.lines().find(|line| line.starts_with("! "));
        assert!(marked.is_some_and(|line| line.contains("score")), "{shown}");
        assert!(shown.lines().all(|line| line.chars().count() <= columns.into()), "{shown}");
        terminal.press("s");
        terminal.wait_for(&["now by name"]);
        terminal.press("q");
        assert!(terminal.program.wait().expect("its end").success());
    }
    load.kill().expect("killed");
    load.wait().expect("ended");
}

#[test]
fn no_color_turns_colours_off() {
    let server = Server::start();
    server.run(&["pipeline", "delete", "orders", "--yes"]);
    assert!(server.feed(&["pipeline", "create", "--file", "-"], SLOW).status.success());
    server.run(&["pipeline", "stop", "orders"]);
    let colours = |variable| {
        let mut terminal = Terminal::start(&server, 24, 80, variable);
        terminal.wait_for(&["Its stages were stopped"]);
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

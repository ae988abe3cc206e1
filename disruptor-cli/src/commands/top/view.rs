//! The screen of `disruptor top`.

use disruptor_client::ServiceStatus;
use ratatui::Frame;
use ratatui::layout::{Alignment, Constraint, Layout};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line as Text, Span};
use ratatui::widgets::{Cell, Paragraph, Row, Table, TableState, Wrap};

use super::Sample;
use crate::commands::metrics::{Line, Metrics, Pipeline, SERVER, ShownAlert};
use crate::output::{duration, short};

/// The sort order of the pipelines. Stages stay in pipeline order.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Order {
    Attention,
    Name,
    Rate,
    Backlog,
    Latency,
}

const ORDERS: [(Order, &str); 5] = [
    (Order::Attention, "attention"),
    (Order::Name, "name"),
    (Order::Rate, "events/s"),
    (Order::Backlog, "backlog"),
    (Order::Latency, "latency"),
];

/// What the screen shows.
#[derive(Debug, Default)]
pub(super) struct View {
    url: String,
    metrics: Option<Metrics>,
    error: Option<String>,
    order: usize,
    is_paused: bool,
    table: TableState,
}

impl View {
    pub(super) fn new(url: &str) -> Self {
        Self { url: url.to_owned(), ..Self::default() }
    }

    pub(super) fn update(&mut self, sample: Sample) {
        match sample {
            _ if self.is_paused => {}
            Ok(metrics) => (self.metrics, self.error) = (Some(metrics), None),
            Err(failure) => self.error = Some(failure.to_string()),
        }
        self.arrange();
    }

    pub(super) fn sort(&mut self) {
        self.order = (self.order + 1) % ORDERS.len();
        self.arrange();
    }

    pub(super) fn pause(&mut self) {
        self.is_paused = !self.is_paused;
    }

    pub(super) fn select(&mut self, by: i16) {
        let last = self.lines().count().saturating_sub(1);
        let now = self.table.selected().map_or(0, |now| now.saturating_add_signed(by.into()).min(last));
        self.table.select(Some(now));
    }

    fn arrange(&mut self) {
        let Some(metrics) = &mut self.metrics else { return };
        let attention = |it: &Pipeline| {
            let problems = it.lines().filter_map(|(_, line)| line.problem.as_ref());
            std::cmp::Reverse(problems.map(|problem| problem.is_critical).max())
        };
        let most = |value: f64| std::cmp::Reverse((value * 1e6) as u64);
        metrics.pipelines.sort_by_cached_key(|it| (it.line.name == SERVER, it.line.name.clone()));
        match ORDERS[self.order].0 {
            Order::Attention => metrics.pipelines.sort_by_key(attention),
            Order::Name => {}
            Order::Rate => metrics.pipelines.sort_by_key(|it| most(it.line.rate)),
            Order::Backlog => metrics.pipelines.sort_by_key(|it| most(it.line.backlog as f64)),
            Order::Latency => metrics.pipelines.sort_by_key(|it| most(it.line.latency.unwrap_or(0.0))),
        }
    }

    fn pipelines(&self) -> impl Iterator<Item = &Pipeline> {
        self.metrics.iter().flat_map(|metrics| &metrics.pipelines)
    }

    /// Returns all lines, each with a flag that is true for a stage.
    fn lines(&self) -> impl Iterator<Item = (&str, &Line, bool)> {
        self.pipelines()
            .flat_map(|it| it.lines().map(|(stage, line)| (it.line.name.as_str(), line, stage.is_some())))
    }

    pub(super) fn draw(&mut self, frame: &mut Frame<'_>) {
        let [head, body, note, keys] = Layout::vertical([
            Constraint::Length(1),
            Constraint::Min(3),
            Constraint::Length(3),
            Constraint::Length(1),
        ])
        .areas(frame.area());
        frame.render_widget(self.head(), head);
        let table = self.table();
        frame.render_stateful_widget(table, body, &mut self.table);
        frame.render_widget(self.note().wrap(Wrap { trim: true }), note);
        let order = ORDERS[self.order].1;
        let pause = if self.is_paused { "resume" } else { "pause" };
        let text = format!(" q quit   ↑↓ select   s sort (now by {order})   p {pause}");
        frame.render_widget(Paragraph::new(text).style(Modifier::REVERSED), keys);
    }

    fn head(&self) -> Paragraph<'_> {
        let rate = self.pipelines().fold(0.0, |sum, pipeline| sum + pipeline.line.rate);
        let count = self.metrics.as_ref().map_or(0, Metrics::count);
        let text = format!("{}   {} pipelines   {} events/s", self.url, count, short(rate));
        let state = if self.is_paused { "   paused" } else { "" };
        Paragraph::new(Text::from(vec![Span::raw(text), Span::raw(state)])).style(Modifier::BOLD)
    }

    fn table(&self) -> Table<'static> {
        let right = |text: String| Cell::new(Text::from(text).alignment(Alignment::Right));
        let mut pipelines = self.pipelines();
        let rows = self.lines().map(|(_, line, is_stage)| {
            let mark = if line.problem.is_some() { "!" } else { " " };
            let name = if is_stage {
                format!("{mark}   {}", line.name)
            } else {
                let service = pipelines.next().and_then(|pipeline| pipeline.service.as_ref());
                format!("{mark} {}{}", line.name, service.map(describe).unwrap_or_default())
            };
            let (pending, again) = line.deliveries.unzip();
            let counts = [pending, again].map(|it| right(it.map(|it| short(it as f64)).unwrap_or_default()));
            let cells = [
                Cell::new(name),
                Cell::new(line.state.clone()),
                right(short(line.rate)),
                right(short(line.backlog as f64)),
                right(line.latency.map_or_else(|| "-".to_owned(), duration)),
                right(short(line.failed as f64)),
            ];
            let row = Row::new(cells.into_iter().chain(counts.into_iter().filter(|_| pending.is_some())));
            let style = if is_stage { Style::new() } else { Style::new().add_modifier(Modifier::BOLD) };
            row.style(line.problem.as_ref().map_or(style, |problem| style.fg(color(problem))))
        });
        let (min_name, others) = if self.lines().any(|(_, line, _)| line.deliveries.is_some()) {
            // The columns of groups still fit into a terminal of 80 characters.
            (14, &[10, 8, 7, 7, 7, 7, 11][..])
        } else {
            (20, &[11, 9, 9, 9, 7][..])
        };
        let mut widths = Constraint::from_lengths(others.iter().copied());
        widths.insert(0, Constraint::Min(min_name));
        let names = ["EVENTS/S", "BACKLOG", "LATENCY", "FAILED", "PENDING", "REDELIVERED"];
        let header = [Cell::new("  PIPELINE, STAGE"), Cell::new("STATE")];
        let header = header.into_iter().chain(names.map(|name| right(name.to_owned())));
        let header = header.take(widths.len());
        Table::new(rows, widths)
            .header(Row::new(header).style(Modifier::UNDERLINED))
            .row_highlight_style(Modifier::REVERSED)
    }

    /// Explains the selected line, or else the line with the most severe alert.
    fn note(&self) -> Paragraph<'_> {
        if let Some(error) = &self.error {
            return Paragraph::new(format!("! {error}; trying again")).style(Color::Yellow);
        }
        let selected = self.table.selected().and_then(|at| self.lines().nth(at));
        let problems = self.lines().filter(|(_, line, _)| line.problem.is_some());
        let is_critical = |line: &Line| line.problem.as_ref().is_some_and(|problem| problem.is_critical);
        let shown = selected.or_else(|| problems.min_by_key(|(_, line, _)| !is_critical(line)));
        match shown {
            Some((pipeline, line, is_stage)) => {
                let name = if is_stage { format!("{pipeline}/{}", line.name) } else { pipeline.to_owned() };
                match &line.problem {
                    Some(problem) => {
                        Paragraph::new(format!("! {name}: {}", problem.text)).style(color(problem))
                    }
                    None => Paragraph::new(format!("{name}: all is well")),
                }
            }
            None if self.metrics.is_none() => Paragraph::new("counting …"),
            None if self.lines().next().is_none() => {
                Paragraph::new("no pipelines yet: create one with `disruptor pipeline create NAME`")
            }
            None => Paragraph::new("all is well"),
        }
    }
}

/// Returns the text that follows a service's name: the progress of its recovery, or its newest snapshot.
fn describe(service: &ServiceStatus) -> String {
    match (service.recovery, &service.snapshot) {
        (Some(recovery), _) => format!(" ({:.0} % replayed)", (recovery.progress * 100.0).floor()),
        (None, Some(snapshot)) => format!(" (snapshot at {})", snapshot.sequence),
        (None, None) => " (no snapshot)".to_owned(),
    }
}

fn color(problem: &ShownAlert) -> Color {
    if problem.is_critical { Color::Red } else { Color::Yellow }
}

#[cfg(test)]
mod tests {
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;

    use super::*;
    use crate::commands::metrics::tests::slow_metrics;

    fn screen(view: &mut View, width: u16, height: u16) -> String {
        let mut terminal = Terminal::new(TestBackend::new(width, height)).expect("a terminal");
        terminal.draw(|frame| view.draw(frame)).expect("drawn");
        terminal.backend().to_string()
    }

    fn metrics() -> Metrics {
        let mut metrics = slow_metrics();
        // Use fixed rates, because measured rates depend on timing.
        for pipeline in &mut metrics.pipelines {
            pipeline.line.rate = 10_000.0;
            pipeline.stages.iter_mut().for_each(|stage| stage.rate = 100.0);
        }
        metrics
    }

    #[test]
    fn what_needs_attention_comes_first_and_is_explained() {
        let mut view = View::new("http://127.0.0.1:8080");
        assert!(screen(&mut view, 80, 24).contains("counting …"));
        view.update(Ok(metrics()));
        let screen = screen(&mut view, 80, 24);
        let lines: Vec<_> = screen.lines().map(|line| line.trim_matches('"').trim_end()).collect();
        assert_eq!(
            lines[..6],
            [
                "http://127.0.0.1:8080   2 pipelines   20.0 k events/s",
                "  PIPELINE, STAGE              STATE        EVENTS/S   BACKLOG   LATENCY  FAILED",
                "  orders                       running        10.0 k    19.8 k      2 ms       0",
                "    check                      http              100         0      2 ms       0",
                "!   notify                     http              100    19.8 k      2 ms       0",
                "  archive                      running        10.0 k         0         -       0",
            ],
            "{screen}"
        );
        assert_eq!(lines[20], "! orders/notify: notify is slow\\u{1b}[2J. Scale it.");
        assert!(lines[23].contains("q quit"), "{screen}");
    }

    #[test]
    fn a_service_shows_its_recovery_and_then_its_snapshot() {
        let shown = |status: serde_json::Value| {
            let (mut view, mut metrics) = (View::new("http://127.0.0.1:8080"), metrics());
            let archive = metrics.pipelines.iter_mut().find(|it| it.line.name == "archive").expect("listed");
            archive.service = Some(serde_json::from_value(status).expect("a status"));
            view.update(Ok(metrics));
            screen(&mut view, 80, 24)
        };
        let recovering = shown(serde_json::json!({"recovery": {"progress": 0.419}}));
        assert!(recovering.contains("archive (41 % replayed)"), "{recovering}");
        let live = shown(serde_json::json!({"snapshot": {"sequence": 900}}));
        assert!(live.contains("archive (snapshot at 900)"), "{live}");
    }

    #[test]
    fn a_group_shows_its_lag_pending_events_and_redeliveries() {
        use disruptor_client::api::{GroupStatus, Overview, PipelineStatus, build};
        let group = build!(GroupStatus { name: "billing".into(), lag: 70, pending: 20, redeliveries: 3 });
        let orders = build!(PipelineStatus { name: "orders".into(), groups: vec![group] });
        let mut view = View::new("http://127.0.0.1:8080");
        view.update(Ok(
            crate::commands::metrics::Sampler::default().add(build!(Overview { pipelines: vec![orders] }))
        ));
        let screen = screen(&mut view, 100, 24);
        let words =
            |line: usize| screen.lines().nth(line).expect("a line").trim_matches('"').split_whitespace();
        assert!(words(1).skip(6).eq(["FAILED", "PENDING", "REDELIVERED"]), "{screen}");
        assert!(words(3).eq(["group:billing", "group", "0", "70", "-", "0", "20", "3"]), "{screen}");
    }

    #[test]
    fn selection_and_sorting_show_other_lines() {
        let mut view = View::new("http://127.0.0.1:8080");
        view.update(Ok(metrics()));
        view.sort();
        view.select(1);
        let screen = screen(&mut view, 120, 30);
        assert!(screen.contains("archive: all is well") && screen.contains("now by name"), "{screen}");
    }

    #[test]
    fn a_lost_server_leaves_the_last_figures() {
        let mut view = View::new("http://127.0.0.1:8080");
        view.update(Ok(metrics()));
        view.update(Err(crate::failure::CommandError::usage("cannot reach the server")));
        let screen = screen(&mut view, 80, 24);
        assert!(
            screen.contains("notify") && screen.contains("! cannot reach the server; trying again"),
            "{screen}"
        );
    }
}
